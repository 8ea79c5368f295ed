//! Time series of the last 15 minutes: 180 samples of 16 cluster metrics (12 KB), and 30 samples of each
//! datanode's load (240 bytes).
//!
//! Each sample is the maximum within its step, so that a short outage stays visible. A step without a value
//! is a gap, never zero.

use std::collections::BTreeMap;

use metasrv_proto::admin::{Assessment, GetStatusResponse};
use metasrv_report::text::Timestamp;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::view::View;

const STEP_MS: usize = 5_000;
const NODE_STEP_MS: usize = 30_000;

/// Maximum number of datanodes with a load series. Limits their samples to 2.4 MB.
const MAX_NODES: usize = 10_000;

/// The name of a metric, and the function that reads it from a view.
type MetricSource = (&'static str, fn(&View) -> Option<u64>);

const METRICS: [MetricSource; 16] = [
    ("rcus_per_second", |view| view.total(|load| load.rcus_per_second)),
    ("wcus_per_second", |view| view.total(|load| load.wcus_per_second)),
    ("approximate_bytes", |view| view.total(|load| load.approximate_bytes)),
    ("regions", |view| Some(leader(view)?.regions)),
    ("regions_confirmed", |view| Some(leader_assessment(view)?.regions_confirmed)),
    ("regions_unconfirmed", |view| Some(leader_assessment(view)?.regions_unconfirmed)),
    ("regions_in_doubt", |view| Some(leader_assessment(view)?.regions_in_doubt)),
    ("regions_without_writer", |view| Some(leader_assessment(view)?.regions_without_writer)),
    ("nodes", |view| Some(leader(view)?.nodes)),
    ("nodes_connected", |view| Some(leader(view)?.nodes_connected)),
    ("nodes_silent", |view| Some(view.current_fleet()?.head.failovers.as_ref()?.silent)),
    ("procedures", |view| Some(view.current_fleet()?.head.procedure_count)),
    ("term", |view| Some(leader(view)?.term)),
    ("replicas", |view| Some(view.reports.len() as u64)),
    ("etcd_latency_us", |view| Some(view.etcd()?.latency_us).filter(|us| *us > 0)),
    ("etcd_size_bytes", |view| Some(view.etcd()?.size_bytes).filter(|bytes| *bytes > 0)),
];

fn leader(view: &View) -> Option<&GetStatusResponse> {
    view.survey.leader()
}

fn leader_assessment(view: &View) -> Option<&Assessment> {
    leader(view)?.assessment.as_ref()
}

/// A fixed-size series of samples, oldest first. NaN marks a gap.
#[derive(Clone, Copy)]
struct Curve<const N: usize>([f32; N]);

impl<const N: usize> Curve<N> {
    const EMPTY: Curve<N> = Curve([f32::NAN; N]);

    fn advance(&mut self, steps: usize) {
        let steps = steps.min(N);
        self.0.rotate_left(steps);
        self.0[N - steps..].fill(f32::NAN);
    }

    fn record(&mut self, value: Option<u64>) {
        self.0[N - 1] = self.0[N - 1].max(value.map_or(f32::NAN, |value| value as f32));
    }

    /// Returns the samples as a JSON array, without leading gaps.
    fn json(&self) -> Value {
        let samples = self.0.iter().map(|sample| (!sample.is_nan()).then_some(*sample as u64));
        samples.skip_while(Option::is_none).collect()
    }
}

/// Recent samples of the cluster's metrics and of each datanode's load.
pub struct Series {
    began: Instant,
    /// Time of the last recorded view, measured from `began`. `until_ms` is the same moment by the wall
    /// clock.
    elapsed_ms: usize,
    until_ms: u64,
    cluster: Vec<Curve<180>>,
    /// Read and write load of each datanode, keyed by cluster id and node id.
    nodes: BTreeMap<(u64, u64), Box<[Curve<30>; 2]>>,
}

impl Default for Series {
    fn default() -> Series {
        let cluster = vec![Curve::EMPTY; METRICS.len()];
        Series { began: Instant::now(), elapsed_ms: 0, until_ms: 0, cluster, nodes: BTreeMap::new() }
    }
}

impl Series {
    /// Records the metrics of a view as the current samples.
    pub fn record(&mut self, view: &View) {
        let now_ms = usize::try_from(self.began.elapsed().as_millis()).unwrap_or(usize::MAX);
        let [steps, node_steps] = [STEP_MS, NODE_STEP_MS].map(|step| now_ms / step - self.elapsed_ms / step);
        (self.elapsed_ms, self.until_ms) = (now_ms, view.now_ms());
        for (curve, (_, figure)) in self.cluster.iter_mut().zip(METRICS) {
            curve.advance(steps);
            curve.record(figure(view));
        }
        if node_steps > 0 {
            self.nodes.retain(|_, curves| {
                curves.iter_mut().for_each(|curve| curve.advance(node_steps));
                curves[0].0.iter().any(|sample| !sample.is_nan())
            });
        }
        // Record node loads only once per step, because they are not updated more often.
        let Some(fleet) = view.current_fleet().filter(|_| steps > 0) else { return };
        for entry in fleet.datanodes().filter(|entry| entry.load.rcus_per_second.is_some()) {
            let key = (entry.node.cluster_id, entry.node.node_id);
            if self.nodes.len() < MAX_NODES || self.nodes.contains_key(&key) {
                let curves = self.nodes.entry(key).or_insert_with(|| Box::new([Curve::EMPTY; 2]));
                curves[0].record(entry.load.rcus_per_second);
                curves[1].record(entry.load.wcus_per_second);
            }
        }
    }

    /// Builds the response of `/series`.
    pub fn cluster_json(&self) -> Value {
        self.document(STEP_MS, &self.cluster)
    }

    /// Returns the series of the cluster's read and write load, keyed by metric name, and the steps of all
    /// series.
    pub fn loads(&self) -> Value {
        let loads = self.cluster.iter().zip(METRICS).take(2).map(|(curve, (name, _))| (name, curve.json()));
        loads.chain([("step_ms", STEP_MS.into()), ("node_step_ms", NODE_STEP_MS.into())]).collect()
    }

    /// Builds the response of `/series?node=N`.
    pub fn node_json(&self, cluster: u64, node: u64) -> Value {
        self.document(
            NODE_STEP_MS,
            self.nodes.get(&(cluster, node)).map_or(&[Curve::EMPTY; 2], |curves| &curves[..]),
        )
    }

    fn document<const N: usize>(&self, step_ms: usize, curves: &[Curve<N>]) -> Value {
        let mut document = json!({ "until": Timestamp(self.until_ms), "step_ms": step_ms });
        for (curve, (name, _)) in curves.iter().zip(METRICS) {
            document[name] = curve.json();
        }
        document
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_keeps_its_highest_value_and_one_without_a_value_is_a_gap() {
        let mut curve = Curve::<4>::EMPTY;
        [Some(3), Some(9), None, Some(1)].into_iter().for_each(|value| curve.record(value));
        curve.advance(2);
        curve.record(Some(0));
        assert_eq!(curve.json(), json!([9, null, 0]));
        curve.advance(1_000);
        assert_eq!(curve.json(), json!([]));
    }
}
