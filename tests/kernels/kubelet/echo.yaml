# Each pod sends the name of its node, and then echoes.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: echo}
spec:
  selector:
    matchLabels: {app: echo}
  template:
    metadata:
      labels: {app: echo}
    spec:
      containers:
        - name: echo
          image: localhost/busybox:1
          command: [/bin/busybox, nc, -ll, -p, "7007", -e, /bin/busybox, sh, -c, "echo $NODE; exec /bin/busybox cat"]
          env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
---
apiVersion: v1
kind: Service
metadata: {name: echo, annotations: {holdfast.internal/sharing-key: echo}}
spec:
  type: LoadBalancer
  externalTrafficPolicy: Local
  selector: {app: echo}
  ports: [{port: 7, targetPort: 7007}]
---
apiVersion: v1
kind: Service
metadata: {name: echo-cluster, annotations: {holdfast.internal/sharing-key: echo}}
spec:
  type: LoadBalancer
  selector: {app: echo}
  ports: [{port: 8, targetPort: 7007}]
