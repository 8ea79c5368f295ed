# A takeover briefly needs a whole core. Any replica can become the leader, so all get the same resources.
# See docs/deploy/production.md for the memory that your cluster needs.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: metasrv
spec:
  template:
    spec:
      containers:
        - name: metasrv
          resources:
            requests: {cpu: "1", memory: 1Gi}
            limits: {memory: 2Gi}
