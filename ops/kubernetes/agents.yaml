# Use one Deployment for each app. On SIGTERM, an agent stops claiming work, gives running tasks --grace to finish, and
# hands back the rest.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: streammesh-agents
spec:
  # No `replicas`, because each apply would undo an autoscaler's work. Without an autoscaler, use `kubectl scale`.
  selector:
    matchLabels: { app.kubernetes.io/name: streammesh-agents }
  template:
    metadata:
      labels: { app.kubernetes.io/name: streammesh-agents }
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 45 # longer than --grace, so that an agent is not killed while it drains
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: agent
          image: streammesh:local
          # `command` would replace the image's init process
          args: [streammesh, agent, --app, "workers.summarizer:agent", --slots, "8", --grace, "30", --ready-file, /tmp/ready]
          env:
            - { name: STREAMMESH_REDIS_URL_FILE, value: /run/streammesh/url }
            - { name: STREAMMESH_NAMESPACE, value: mesh }
          readinessProbe: # the agent touches this file while it is healthy
            exec: { command: [python, -m, streammesh.health, /tmp/ready] }
            periodSeconds: 5
            timeoutSeconds: 3
          resources:
            requests: { cpu: 100m, memory: 128Mi }
            limits: { memory: 512Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: secret, mountPath: /run/streammesh, readOnly: true }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - name: secret
          secret:
            secretName: streammesh
            items: [{ key: url, path: url }]
        - name: tmp
          emptyDir: { sizeLimit: 64Mi }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: streammesh-agents
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: streammesh-agents }
