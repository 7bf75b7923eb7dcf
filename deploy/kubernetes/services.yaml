# A name for each pod: for its peers, and for Python clients.
apiVersion: v1
kind: Service
metadata: {name: neumann}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # peers must resolve before any of them is ready
  selector: {app: neumann}
  ports: [{name: rpc, port: 7878}, {name: https, port: 9090}]
---
# Any ready pod: for HTTP clients and the console. A load balancer that checks the pods itself should probe
# /health/ready?serving=true, which passes earlier after a restore.
apiVersion: v1
kind: Service
metadata: {name: neumann-http}
spec:
  selector: {app: neumann}
  ports: [{name: https, port: 9090}]
