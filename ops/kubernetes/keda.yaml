# Scales the agents by the amount of runnable work, down to zero. `streammesh caps ls --keda` prints the triggers for
# your mesh's capabilities and workflows. Give each Deployment the triggers of its agents. Give one Deployment the last
# trigger too, which starts an agent if none is alive to fire timers and schedules.
#
# Tasks that are paused or wait for a limit are not counted: more agents would not help them.
# Running tasks are counted, so that no busy agent is removed. The target is the number of slots of one agent.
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
  minReplicaCount: 0
  maxReplicaCount: 20
  pollingInterval: 5
  cooldownPeriod: 300 # longer than the longest task
  triggers:
    - type: metrics-api
      metadata:
        url: http://streammesh-console.default:8080/metrics
        format: prometheus
        valueLocation: 'streammesh_tasks_runnable{capability="summarize"}'
        targetValue: "8"
        authMode: bearer
      authenticationRef: { name: streammesh }
    - type: metrics-api
      metadata:
        url: http://streammesh-console.default:8080/metrics
        format: prometheus
        valueLocation: 'streammesh_wakeup_needed'
        targetValue: "1"
        authMode: bearer
      authenticationRef: { name: streammesh }
