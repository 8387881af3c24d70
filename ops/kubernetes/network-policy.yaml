# Agents pull their work from Redis, so they need no inbound connections.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: streammesh-agents
spec:
  podSelector:
    matchLabels: { app.kubernetes.io/name: streammesh-agents }
  policyTypes: [Ingress]
