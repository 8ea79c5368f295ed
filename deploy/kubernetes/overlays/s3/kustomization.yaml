# `dev` with the regions on your bucket. The datanodes share no volume, and spread over the machines. Set the four values below, then:
#
#   kubectl apply -k deploy/kubernetes/overlays/s3
#   kubectl -n metasrv create secret generic datanode-storage --from-env-file=keys.env
#
# keys.env sets AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. Applying this over an existing `dev` does not move its data to the bucket.
# See docs/deploy/containers.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../dev
components:
  - ../../components/bucket
patches:
  - target: {kind: StatefulSet, name: datanode}
    patch: |
      # The bucket and the prefix.
      - {op: replace, path: /spec/template/spec/containers/0/env/9/value, value: "s3://my-bucket/metasrv"}
      # The URL of the S3 server. Leave it empty for AWS.
      - {op: replace, path: /spec/template/spec/containers/0/env/10/value, value: ""}
      # The bucket's region.
      - {op: replace, path: /spec/template/spec/containers/0/env/11/value, value: us-east-1}
  - target: {kind: NetworkPolicy, name: datanode}
    patch: |
      # The S3 server's port.
      - {op: add, path: /spec/egress/-, value: {ports: [{protocol: TCP, port: 443}]}}
