"""The case `bucket` of run.py: the chart with its datanodes on three machines that share only a bucket."""

import os
import subprocess
from pathlib import Path

from kubectl import (
    METACTL,
    Writer,
    eventually,
    field,
    manual,
    nodes_with_regions,
    power_off,
    refusal,
    settle,
    sh,
    wait_until_even,
)

# The address of the control plane in cluster.sh. It exists only in the network namespace of the test.
S3_ADDR = "10.200.0.254:9000"
ACCESS_KEY, SECRET_KEY = "made-up-access-key", "made-up-secret-key"
CHART = "metasrv deploy/helm/metasrv"


def start_s3(run: Path) -> None:
    """Starts MinIO with the bucket `my-bucket`. The server ends with the cluster's process namespace."""
    settings = {"ROOT_USER": ACCESS_KEY, "ROOT_PASSWORD": SECRET_KEY, "UPDATE": "off", "BROWSER": "off", "CI_CD": "on"}
    environment = os.environ | {f"MINIO_{name}": value for name, value in settings.items()}
    command = f"minio server --quiet --certs-dir minio-certificates --address {S3_ADDR} minio-data".split()
    with (run / "minio.log").open("w") as log:
        subprocess.Popen(command, cwd=run, env=environment, stdout=log, stderr=log)
    signed = f"--aws-sigv4 aws:amz:us-east-1:s3 --user {ACCESS_KEY}:{SECRET_KEY}"
    signed += " -H x-amz-content-sha256:UNSIGNED-PAYLOAD"
    create = f"curl --noproxy '*' -fsS -w '%{{http_code}}' {signed} -X PUT http://{S3_ADDR}/my-bucket"
    eventually("the bucket is created", lambda: sh(create))


def check_refusal_on_a_volume() -> None:
    """A release with its regions on a volume cannot be switched to a bucket."""
    sh(f"helm install {CHART} -n on-volume --create-namespace --set tls.enabled=false")
    upgrade = f"helm upgrade {CHART} -n on-volume --reuse-values"
    error = refusal(f"{upgrade} --set datanodes.bucket.url=s3://my-bucket/other")
    assert "would not move to the bucket" in error, error
    assert "DATANODE_SHARED" in sh("kubectl -n on-volume get statefulset datanode -o yaml")
    sh(upgrade)
    sh("helm uninstall metasrv -n on-volume; kubectl delete namespace on-volume")


def install(run: Path) -> None:
    keys = run / "keys.env"
    keys.write_text(f"AWS_ACCESS_KEY_ID={ACCESS_KEY}\nAWS_SECRET_ACCESS_KEY={SECRET_KEY}\n")
    commands = manual("datanodes.bucket.url").replace("keys.env", str(keys))
    sh(f"{commands.rstrip()} --set datanodes.bucket.endpoint=http://{S3_ADDR} --wait")
    sh(f"{METACTL} region create --count 12 --wait")


def bucket(run: Path) -> dict:
    start_s3(run)
    check_refusal_on_a_volume()
    install(run)
    writer = Writer(tls=True)
    sh("kubectl -n metasrv create job sweep --from cronjob/datanode-sweep")
    sh("kubectl -n metasrv wait --for condition=complete --timeout 120s job/sweep")
    sh(f"helm upgrade {CHART} -n metasrv --reuse-values --set datanodes.bucket.cache=32MiB")
    settle("datanode")
    writer.after("rollout of datanode")

    machines = {field(f"datanode-{node}", ".spec.nodeName"): node for node in (1, 2, 3)}
    assert len(machines) == 3, machines
    # The test needs the machines of `metactl` and of the writer.
    needed = {field("metasrv-0", ".spec.nodeName"), field("writer", ".spec.nodeName", "default")}
    machine = min(machines.keys() - needed)
    wait_until_even({1, 2, 3})
    power_off(run, machine)
    eventually("the regions fail over", lambda: machines[machine] not in nodes_with_regions())
    writer.after("machine lost")
    return {"bucket_machine_gap_max_ms": writer.gaps["machine lost"], "lost_puts": writer.lost}
