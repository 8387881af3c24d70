# Runs a mesh's agents and console on Kubernetes. You provide the Redis or Valkey server.
#
#   kubectl create secret generic streammesh --from-literal=url=redis://:PASSWORD@HOST:6379/0 \
#     --from-literal=console-token="$(openssl rand -hex 24)"
#   kubectl apply -k ops/kubernetes
#
# Set your image and your app in agents.yaml. To autoscale the agents, install KEDA and add keda.yaml to the list below.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
labels:
  - pairs: { app.kubernetes.io/part-of: streammesh }
resources:
  - agents.yaml
  - console.yaml
  - network-policy.yaml
