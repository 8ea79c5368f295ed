apiVersion: v2
name: metasrv
description: A highly available metadata server for sharded storage
version: 0.1.4
appVersion: 0.1.4
kubeVersion: ">=1.31.0-0"
