"""The case `switch` of run.py: installations of release 0.1.4 without TLS, which no upgrade may switch halfway."""

from kubectl import METACTL, manual, refusal, settle, sh

RELEASE = "0ae3b8ab"
CHART = "metasrv deploy/helm/metasrv -n metasrv"
DATANODE = "kubectl -n metasrv exec datanode-1 -- datanode"


def check_production() -> None:
    """Kubernetes refuses the overlay `production` over replicas without TLS."""
    sh("kubectl apply -k released/deploy/kubernetes/overlays/production")
    error = refusal("kubectl apply -k deploy/kubernetes/overlays/production")
    assert 'StatefulSet "metasrv" is invalid' in error, error
    assert "METASRV_TLS_CA" not in sh("kubectl -n metasrv get statefulset metasrv -o yaml")
    sh("kubectl delete namespace metasrv")


def switch() -> dict[str, int]:
    """Upgrades the chart without TLS, and then turns TLS on as the manual says."""
    sh(f"mkdir released; git -C deploy/.. archive {RELEASE} deploy | tar -x -C released")
    check_production()
    assert "metactl cert kubernetes init" in refusal(f"helm install {CHART} --create-namespace")

    # Only this build has an image. Its datanodes refuse to start until the upgrade allows plaintext.
    released = "metasrv released/deploy/helm/metasrv -n metasrv --create-namespace"
    sh(f"helm install {released} --set settings.allow-plaintext=true")
    assert "--set tls.enabled=false" in refusal(f"helm upgrade {CHART}")
    sh(f"helm upgrade {CHART} --reuse-values --wait")
    settle("metasrv", "datanode")
    sh(f"{METACTL} keyspace create users --hash --wait; {DATANODE} put --keyspace users ada 1815")
    assert "#turn-on-tls" in refusal(f"helm upgrade {CHART} --reuse-values --set tls.enabled=true")

    sh(manual("turning on TLS"))
    settle("etcd", "metasrv", "datanode")
    assert "--set tls.enabled=true" in refusal(f"helm upgrade {CHART} --set tls.enabled=false")
    assert "--datanodes 33" in refusal(f"helm upgrade {CHART} --set datanodes.replicas=33")
    return {"lost_puts": int(sh(f"{DATANODE} get --keyspace users ada").strip() != "1815")}
