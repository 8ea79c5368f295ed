# Each replica requires its own machine, because two replicas on one machine would fail together. Separate zones are only preferred.
# Requiring them would keep all replicas off machines without a zone label, which are common in self-hosted clusters.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: metasrv
spec:
  template:
    spec:
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector: &replicas
            matchLabels:
              app.kubernetes.io/name: metasrv
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: *replicas
