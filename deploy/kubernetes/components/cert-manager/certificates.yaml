# The replicas' certificate, used as both server and client. It names the Services and each pod.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: metasrv
spec:
  secretName: metasrv-tls
  issuerRef: {name: metasrv}
  duration: 2160h
  renewBefore: 720h
  privateKey: {algorithm: ECDSA, size: 256}
  usages: [digital signature, server auth, client auth]
  commonName: metasrv
  dnsNames:
    - metasrv
    - metasrv.metasrv.svc
    - metasrv-0.metasrv-peers
    - metasrv-1.metasrv-peers
    - metasrv-2.metasrv-peers
    - metasrv-0.metasrv-peers.metasrv.svc
    - metasrv-1.metasrv-peers.metasrv.svc
    - metasrv-2.metasrv-peers.metasrv.svc
  uris: ["spiffe://metasrv.example/metasrv/replica"]
---
# The operators' certificate, for metactl.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: metasrv-admin
spec:
  secretName: metasrv-admin-tls
  issuerRef: {name: metasrv}
  duration: 2160h
  renewBefore: 720h
  privateKey: {algorithm: ECDSA, size: 256}
  usages: [digital signature, client auth]
  uris: ["spiffe://metasrv.example/metasrv/admin"]
---
# The certificate for Prometheus, which may inspect the cluster but not its data.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: metasrv-scrape
spec:
  secretName: metasrv-scrape-tls
  issuerRef: {name: metasrv}
  duration: 2160h
  renewBefore: 720h
  privateKey: {algorithm: ECDSA, size: 256}
  usages: [digital signature, client auth]
  uris: ["spiffe://metasrv.example/metasrv/viewer"]
