# The console. It serves /metrics for the whole mesh, so Prometheus and KEDA work while no agent is running.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: streammesh-console
spec:
  replicas: 1
  selector:
    matchLabels: { app.kubernetes.io/name: streammesh-console }
  template:
    metadata:
      labels: { app.kubernetes.io/name: streammesh-console }
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: console
          image: streammesh:local
          args:
            - streammesh
            - web
            - --host
            - 0.0.0.0
            - --port
            - "8080"
            - --token-file
            - /run/streammesh/console-token
            - --allow-host
            - streammesh-console.default # the service name and namespace that Prometheus and KEDA connect to
          env:
            - { name: STREAMMESH_REDIS_URL_FILE, value: /run/streammesh/url }
            - { name: STREAMMESH_NAMESPACE, value: mesh }
          ports:
            - { name: http, containerPort: 8080 }
          readinessProbe:
            httpGet: { path: /healthz, port: http }
            periodSeconds: 10
            timeoutSeconds: 5
          resources:
            requests: { cpu: 50m, memory: 96Mi }
            limits: { memory: 512Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: secret, mountPath: /run/streammesh, readOnly: true }
      volumes:
        - name: secret
          secret: { secretName: streammesh }
---
apiVersion: v1
kind: Service
metadata:
  name: streammesh-console
spec:
  selector: { app.kubernetes.io/name: streammesh-console }
  ports:
    - { name: http, port: 8080, targetPort: http }
