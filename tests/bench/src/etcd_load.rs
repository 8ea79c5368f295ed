//! What an etcd has to do, by its own counts.

use std::time::Duration;

use metasrv_core::time::BootTime;

use super::{Goal, judge};
use metasrv_tests::etcd::Etcd;
use metasrv_tests::figures::Figures;
use metasrv_tests::http;
use metasrv_tests::wait::now;

/// So far.
pub struct EtcdLoad {
    at: BootTime,
    cpu: Duration,
    transactions: f64,
    puts: f64,
    bytes: f64,
}

impl EtcdLoad {
    /// Of the first member.
    pub async fn of(etcd: &Etcd) -> EtcdLoad {
        let page = http::get(&etcd.addr(0), "/metrics").await;
        let page = page.unwrap_or_else(|why| panic!("etcd says nothing of itself: {why}")).body;
        let sum = |name: &str, label: &str| {
            let lines = page.lines().filter(|line| line.starts_with(name) && line.contains(label));
            let values = lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
            values.sum::<f64>()
        };
        EtcdLoad {
            at: now(),
            cpu: etcd.process(0).cpu_time(),
            transactions: sum("grpc_server_started_total", "grpc_method=\"Txn\""),
            puts: sum("etcd_debugging_mvcc_put_total", ""),
            bytes: sum("etcd_mvcc_db_total_size_in_use_in_bytes", ""),
        }
    }

    /// The figures of what it had to do since an earlier moment.
    pub fn since(&self, earlier: &EtcdLoad, figures: &mut Figures) {
        let seconds = self.at.since(earlier.at).as_secs_f64();
        let transactions = (self.transactions - earlier.transactions) / seconds;
        judge(figures, "etcd_txns_per_s", transactions, "1/s", Goal::AtMost(50.0));
        figures.add("etcd_puts_per_s", ((self.puts - earlier.puts) / seconds).round(), "1/s");
        figures.add("etcd_growth_kib_per_s", (self.bytes - earlier.bytes) / seconds / 1024.0, "KiB/s");
        let cpu = self.cpu.saturating_sub(earlier.cpu).as_secs_f64();
        figures.add("etcd_cpu_percent", cpu / seconds * 100.0, "%");
    }
}
