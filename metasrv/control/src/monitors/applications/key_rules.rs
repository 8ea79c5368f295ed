//! Compares the `--route` and `--key` flags of each keyspace's sidecars, and tells each sidecar of the differences.
//!
//! A sidecar gives a request without a key to its own application. One that lacks a route would thus be a second owner of
//! that route's keys, unless it knows the rules of the others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use metasrv_base::conditions::Kind;
use metasrv_base::format::{format_list, short_name};
use metasrv_core::health_verdict::Contact;
use metasrv_core::id::NodeKey;
use metasrv_core::pool::PoolKey;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{KeyRules, KeyspaceRules};
use metasrv_proto::meta::HeartbeatResponse;

use crate::context::Context;

/// Maximum number of variants that a sidecar is told of. It matches each request against all of them.
const MAX_VARIANTS: usize = 8;

/// The sidecars that have the same rules.
struct Variant {
    rules: KeyRules,
    /// The start of the oldest one. A leader's own order of arrival would change with each term.
    since: u64,
    members: Vec<NodeKey>,
}

/// The sidecars of one keyspace.
#[derive(Default)]
struct Sidecars {
    variants: Vec<Variant>,
    /// Whether one has not connected to this leader yet.
    is_incomplete: bool,
}

/// The conditions that earlier reviews have raised, with their subjects.
#[derive(Default)]
pub struct Comparison(BTreeSet<(Kind, String)>);

impl Comparison {
    /// Compares the sidecars of all keyspaces. Returns whether all are known, and agree.
    pub fn review(&mut self, cx: &Context, now: BootTime) -> bool {
        let (found, mut ended) = (&cx.leader.metrics().found, std::mem::take(&mut self.0));
        let mut is_settled = true;
        for (pool, Sidecars { mut variants, is_incomplete }) in find_sidecars(cx, now) {
            is_settled &= !is_incomplete && variants.len() < 2;
            variants.sort_by_key(|variant| variant.since);
            if let Some((kind, what)) = describe(cx, &variants) {
                let condition = (kind, format!("keyspace {}", pool.storage()));
                found.raise(kind, &condition.1, &what, now);
                ended.remove(&condition);
                self.0.insert(condition);
            }
            if !is_incomplete {
                publish(cx, &variants);
            }
        }
        ended.iter().for_each(|(kind, subject)| found.clear(*kind, subject));
        is_settled
    }
}

/// Groups the sidecars by their rules. One that is shutting down still routes requests, and so counts.
fn find_sidecars(cx: &Context, now: BootTime) -> BTreeMap<PoolKey, Sidecars> {
    let mut pools: BTreeMap<PoolKey, Sidecars> = BTreeMap::new();
    for node in cx.leader.nodes().iter().filter(|node| node.is_sidecar(node.key())) {
        let sidecars = pools.entry(node.pool(node.key())).or_default();
        let contact = cx.leader.nodes().contact(&node, now);
        sidecars.is_incomplete |= contact == Contact::Awaited;
        let Some(rules) = node.health.key_rules().filter(|_| contact == Contact::Heard) else { continue };
        let since = node.process.current().map_or(u64::MAX, |process| process.epoch);
        match sidecars.variants.iter_mut().find(|variant| variant.rules == *rules) {
            Some(variant) => {
                variant.since = variant.since.min(since);
                variant.members.push(*node.key());
            }
            None => {
                sidecars.variants.push(Variant { rules: rules.clone(), since, members: vec![*node.key()] })
            }
        }
    }
    pools
}

/// Stores the variants for the next heartbeat of each member, and requests that heartbeat if they have changed.
fn publish(cx: &Context, variants: &[Variant]) {
    let listed = variants.iter().take(if variants.len() > 1 { MAX_VARIANTS } else { 0 });
    let rules =
        Arc::new(KeyspaceRules { is_complete: true, variants: listed.map(|it| it.rules.clone()).collect() });
    for key in variants.iter().flat_map(|variant| &variant.members) {
        if cx.leader.nodes().lock(key).is_some_and(|mut node| node.set_keyspace_rules(&rules)) {
            let header = Some(cx.leader.leadership().header(key));
            let request = HeartbeatResponse { header, heartbeat_wanted: true, ..Default::default() };
            // Without the push, the sidecar learns the rules from its next scheduled heartbeat.
            cx.mailbox.pushers().push(key, request).ok();
        }
    }
}

/// Returns whether `longer` has all flags of `shorter`, in the same order.
fn extends(longer: &KeyRules, shorter: &KeyRules) -> bool {
    let mut rest = longer.flags.iter();
    shorter.flags.iter().all(|flag| rest.any(|other| other == flag))
}

/// Describes the worst difference between two variants, if there are two.
fn describe(cx: &Context, variants: &[Variant]) -> Option<(Kind, String)> {
    let listed = || variants.iter().take(MAX_VARIANTS).enumerate();
    let pairs =
        || listed().flat_map(|(at, older)| listed().skip(at + 1).map(move |(_, newer)| (older, newer)));
    let conflict = pairs().find(|(a, b)| !extends(&a.rules, &b.rules) && !extends(&b.rules, &a.rules));
    let (older, newer) = conflict.or_else(|| pairs().next())?;
    let names = |variant: &Variant| {
        let name = |key: &NodeKey| Some(short_name(&cx.leader.nodes().get(key)?.sidecar_name()?, key.id.0));
        format_list(variant.members.iter().filter_map(name).collect::<BTreeSet<_>>())
    };
    let flags = |variant: &Variant| match variant.rules.flags.is_empty() {
        true => "neither --route nor --key".to_owned(),
        false => format!("`{}`", variant.rules.flags.join(" ")),
    };
    let what =
        format!("{} on {} differs from {} on {}", flags(newer), names(newer), flags(older), names(older));
    Some((if conflict.is_some() { Kind::KeyRulesConflict } else { Kind::KeyRulesDiffer }, what))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_extend_those_that_they_contain_in_order() {
        let rules = |flags: &str| KeyRules { flags: flags.chars().map(String::from).collect() };
        for (longer, shorter, expected) in [
            ("abc", "ac", true),
            ("a", "", true),
            ("ab", "ba", false),
            ("ab", "ac", false),
            ("a", "ab", false),
        ] {
            assert_eq!(extends(&rules(longer), &rules(shorter)), expected, "{longer} {shorter}");
        }
    }
}
