apiVersion: v2
name: metasrv
description: A highly available metadata server for sharded storage
version: 0.2.0
appVersion: 0.2.0
kubeVersion: ">=1.31.0-0"
