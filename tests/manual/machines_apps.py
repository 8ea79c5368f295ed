"""The applications of machines.py: a routed one, a worker and `accounts`, with TLS and default settings."""

import shutil
from functools import partial

from machines_hosts import Failure, retry
from machines_manual import APP_HOSTS, BUCKET_HOST, CLUSTER, PROGRAMS, START_BUCKET, Manual
from pages import ROOT

FEEDS = 20
KEYS = 12
CURL = "curl -fsS --max-time 10 --cacert {0}/ca.pem --cert {0}/client.pem --key {0}/client.key".format(
    "~/.config/metasrv"
)

START_DATABASE = """
echo "listen_addresses = '*'" >>$(echo /etc/postgresql/*/main/postgresql.conf)
echo 'hostssl all postgres samenet trust' >>$(echo /etc/postgresql/*/main/pg_hba.conf)
systemctl enable --now postgresql
"""

UNIT = """
cat >/etc/systemd/system/app-{name}.service <<'END'
[Service]
ExecStart={command}
WorkingDirectory=/root
KillMode=mixed
Restart=always
RestartSec=2
[Install]
WantedBy=multi-user.target
END
systemctl enable --now app-{name}
"""


class Applications:
    """Attaches the applications to the cluster of the manual, and checks that they serve."""

    def __init__(self, manual: Manual) -> None:
        self.manual = manual
        self.checks = 0

    def attach(self) -> None:
        examples, workstation = ROOT / "examples/sidecar", self.manual["workstation"]
        for file in (PROGRAMS / "datanode", PROGRAMS / "accounts", examples / "cache.py", examples / "worker.py"):
            shutil.copy(file, self.manual.network.files)
        self.manual[APP_HOSTS[0]].check(START_DATABASE)
        for name in ("cache", "jobs"):
            workstation.check(
                f"metactl cert issue {name} --role sidecar --keyspace {name} --hosts {','.join(APP_HOSTS)}"
            )
        # The pages expect their next datanode to get id 4, so these ids are issued from a copy of the directory.
        workstation.check("cp -r cluster apps")
        for node_id, host in enumerate(APP_HOSTS, 101):
            workstation.check(
                f"metactl cert issue {host} --role datanode --node-id {node_id} --hosts {host} --directory apps"
            )
            workstation.check(f"scp -r apps/clients/{{cache,jobs,{host}}} root@{host}:")
            sidecar = "/mnt/datanode sidecar --bundle {0} --keyspace {0} --regions 4"
            sidecar += " --addr 0.0.0.0:700{1} --http-addr 0.0.0.0:800{1} {2} -- python3 /mnt/{3}"
            commands = {
                "cache": sidecar.format("cache", 1, "--route /cache/{key}", "cache.py"),
                "jobs": sidecar.format("jobs", 2, "--work", "worker.py"),
                "accounts": f"/mnt/accounts --node-id {node_id} --addr 0.0.0.0:7003 --advertise-addr {host}:7003"
                f" --metasrv {','.join(f'{db}:3002' for db in CLUSTER)}"
                f" --database postgres://postgres@{APP_HOSTS[0]}/postgres?sslmode=require"
                f" --tls-ca {host}/ca.pem --tls-certificate {host}/client.pem --tls-key {host}/client.key",
            }
            for name, command in commands.items():
                self.manual[host].check(UNIT.format(name=name, command=command))
        cure = "metactl keyspace create accounts --hash"
        retry(lambda: workstation.check(f"(metactl status --keyspace accounts || true) | grep '{cure}'"))
        workstation.check(f"{cure} --regions 4")

    def check(self) -> None:
        """Requires a healthy cluster, in which each application is ready and serves."""
        workstation, (first, second, _) = self.manual["workstation"], APP_HOSTS
        self.checks += 1
        workstation.check("metactl wait --for healthy --timeout 60s")
        since = workstation.check("date +%s").strip()
        for host in APP_HOSTS:
            for url in (f"http://{host}:8001", f"http://{host}:8002", f"https://{host}:7003"):
                retry(partial(workstation.check, f"{CURL} {url}/ready"), seconds=30)
        for key in range(KEYS):
            workstation.check(f"{CURL} -X PUT -d {self.checks} https://{first}:7001/cache/{key}")
            workstation.check(f"{CURL} -X PUT -d 1 https://{first}:7003/accounts/{key}/deposits/{self.checks}")
            workstation.check(f"{CURL} https://{second}:7003/accounts/{key} | grep -x {self.checks}")
        retry(partial(self.require_polls, since), seconds=30)

    def require_polls(self, since: str) -> None:
        journal = f"journalctl --unit app-jobs --output cat --since @{since}"
        lines = [line for host in APP_HOSTS for line in self.manual[host].check(journal).splitlines()]
        if len(polled := {line.split()[1] for line in lines if line.startswith("polled ")}) != FEEDS:
            raise Failure(f"the workers poll only {sorted(polled)}")

    def cut_power(self) -> None:
        """Cuts the power of every machine but the operator's. The bucket comes back late, which takes no command."""
        self.manual.network.cut_power([host for host in self.manual.network.machines if host != "workstation"])
        self.manual.await_cure("the S3 server cannot be reached", None)
        self.manual[BUCKET_HOST].check(START_BUCKET)
        self.manual["workstation"].check("metactl wait --for healthy --timeout 90s")
        self.manual.check_keys()

    def lose_etcd_and_reboot(self) -> None:
        """After the reboot, no replica knows that an installation is missing. The cure takes one command."""
        manual, hosts = self.manual, self.manual.network.machines
        members = [host for host in hosts if manual[host].execute("systemctl is-active metasrv-etcd")[0] == 0]
        snapshots = manual["db1"].check("systemctl start metasrv-snapshot.service; ls /var/lib/metasrv-snapshots")
        manual.erase_etcd(members)
        manual.network.cut_power([host for host in hosts if host not in ("workstation", BUCKET_HOST)])
        manual.await_cure("installation_missing", "metactl recover")
        manual["db1"].execute("systemctl start metasrv-snapshot.service")
        if (now := manual["db1"].check("ls /var/lib/metasrv-snapshots")) != snapshots:
            raise Failure(f"the timer has changed the snapshots from {snapshots} to {now}")
        manual["workstation"].check("metactl recover --yes")
        manual.check_keys()
