# Scales one worker pool by its runnable work, down to zero. `streammesh caps ls --keda` prints the trigger, and takes the
# pool's --only and --except. The target is the number of the pool's tasks that one pod runs concurrently.
#
# `format: prometheus` needs KEDA 2.14 or newer. Outside the Kubernetes namespace `default`, replace that name in the
# trigger's URL and in --allow-host in console.yaml. KEDA connects from its own namespace, so the URL must name yours.
#
# Kubernetes may remove a busy pod. Only --grace and terminationGracePeriodSeconds let a long task finish.
apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata:
  name: streammesh
spec:
  secretTargetRef:
    - { parameter: token, name: streammesh, key: console-token }
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: streammesh-agents
spec:
  scaleTargetRef: { name: streammesh-agents }
  minReplicaCount: 0 # use 1 if this pool runs the relay of an SQL outbox
  maxReplicaCount: 20
  pollingInterval: 5
  cooldownPeriod: 300 # delays only the step to zero
  triggers:
    - type: metrics-api
      metadata:
        url: http://streammesh-console.default:8080/metrics/pool
        format: prometheus
        valueLocation: streammesh_pool_runnable
        targetValue: "8"
        authMode: bearer
      authenticationRef: { name: streammesh }
