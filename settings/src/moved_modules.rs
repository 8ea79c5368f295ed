//! Keeps log filters working that name a module by its path in a released version.

/// The released path and the present path of each module that has moved.
const MOVED: &[(&str, &str)] = &[
    ("datanode::alive_keeper", "datanode::lease::alive_keeper"),
    ("datanode::alive_keeper::given_up", "datanode::lease::alive_keeper::given_up"),
    ("datanode::alive_keeper::watch", "datanode::lease::alive_keeper::watch"),
    ("datanode::common_lease", "datanode::lease::common_lease"),
    ("datanode::heartbeat_task", "datanode::heartbeat::task"),
    ("datanode::instruction", "datanode::instructions::executor"),
    ("datanode::instruction::opening", "datanode::instructions::executor::opening"),
    ("datanode::lane", "datanode::heartbeat::udp_renewal"),
    ("datanode::orderly_stop", "datanode::heartbeat::shutdown"),
    ("datanode::region_report", "datanode::lease::region_report"),
    ("datanode::region_work", "datanode::instructions::region_work"),
    ("datanode::response", "datanode::response_handler"),
    ("datanode::session", "datanode::heartbeat::session"),
    ("datanode::sidecar", "datanode_sidecar"),
    ("metasrv::actor", "metasrv_base::actor"),
    ("metasrv::authorization", "metasrv_base::authorization"),
    ("metasrv::certificates", "metasrv_base::certificates"),
    ("metasrv::clock", "metasrv_base::clock"),
    ("metasrv::conditions", "metasrv_base::conditions"),
    ("metasrv::config", "metasrv_base::config"),
    ("metasrv::console", "metasrv_console"),
    ("metasrv::control", "metasrv_control::context::tasks"),
    ("metasrv::control", "metasrv_control::controller"),
    ("metasrv::control::commands", "metasrv_control::commands"),
    ("metasrv::control::dropped", "metasrv_control::monitors::dropped_regions"),
    ("metasrv::control::failover", "metasrv_control::failover"),
    ("metasrv::control::fencing", "metasrv_control::monitors::fencing"),
    ("metasrv::control::fleet_health", "metasrv_control::monitors::fleet_health"),
    ("metasrv::control::history", "metasrv_control::monitors::history"),
    ("metasrv::control::lane", "metasrv_control::monitors::udp_silence"),
    ("metasrv::control::operator_settings", "metasrv_control::context::settings"),
    ("metasrv::control::operator_settings::departed", "metasrv_control::monitors::settings_upkeep"),
    ("metasrv::control::ports", "metasrv_control::monitors::ports"),
    ("metasrv::control::presence", "metasrv_control::monitors::presence"),
    ("metasrv::control::procedures", "metasrv_control::procedures"),
    ("metasrv::control::procedures::commit", "metasrv_control::procedures::transaction"),
    ("metasrv::control::procedures::drain", "metasrv_control::procedures::drain"),
    ("metasrv::control::procedures::drain", "metasrv_control::procedures::runner"),
    ("metasrv::control::procedures::instruct", "metasrv_control::procedures::instructions"),
    ("metasrv::control::procedures::migration", "metasrv_control::procedures::migration"),
    ("metasrv::control::procedures::migration", "metasrv_control::procedures::runner"),
    ("metasrv::control::recovery", "metasrv_control::monitors::recovery"),
    ("metasrv::control::sharding", "metasrv_control::schedulers"),
    ("metasrv::control::sharding::outcomes", "metasrv_control::schedulers::load::failures"),
    ("metasrv::control::storage_calls", "metasrv_control::context::storage_calls"),
    ("metasrv::control::take_overs", "metasrv_control::monitors::take_overs"),
    ("metasrv::control::take_overs", "metasrv_control::procedures::undo"),
    ("metasrv::durable", "metasrv_base::durable"),
    ("metasrv::election", "metasrv_server::election"),
    ("metasrv::etcd", "metasrv_store::etcd"),
    ("metasrv::faults", "metasrv_base::faults"),
    ("metasrv::heartbeat", "metasrv_server::heartbeat"),
    ("metasrv::http", "metasrv_base::http"),
    ("metasrv::installation", "metasrv_store::installation"),
    ("metasrv::leader", "metasrv_leader"),
    ("metasrv::limits", "metasrv_base::limits"),
    ("metasrv::logging", "metasrv_base::logging"),
    ("metasrv::mailbox", "metasrv_leader::mailbox"),
    ("metasrv::metrics", "metasrv_base::metrics"),
    ("metasrv::mirror", "metasrv_store::mirror"),
    ("metasrv::peer", "metasrv_base::peer"),
    ("metasrv::playground", "metasrv_playground"),
    ("metasrv::report", "metasrv_report"),
    ("metasrv::routes", "metasrv_store::routes"),
    ("metasrv::schema", "metasrv_store::schema"),
    ("metasrv::server", "metasrv_server::server"),
    ("metasrv::server::status", "metasrv_server::server::grpc_status"),
    ("metasrv::snapshot", "metasrv_store::snapshot"),
    ("metasrv::store", "metasrv_store::store"),
    ("metasrv::wire", "metasrv_base::wire"),
    ("metasrv_client::frontend", "metasrv_client::registration"),
    ("metasrv_client::route_follower", "metasrv_client::route_watcher"),
    ("metasrv_leader::external_changes", "metasrv_leader::registrar"),
    ("metasrv_leader::external_changes", "metasrv_leader::routes::external_changes"),
    ("metasrv_leader::heartbeat", "metasrv_leader::registrar::admission"),
    ("metasrv_leader::initial_fencing", "metasrv_leader::takeover::initial_fencing"),
    ("metasrv_leader::lane", "metasrv_leader::pacing"),
    ("metasrv_leader::leader", "metasrv_leader::pacing"),
    ("metasrv_leader::leader", "metasrv_leader::reports"),
    ("metasrv_leader::node", "metasrv_leader::registrar::removal"),
    ("metasrv_leader::node", "metasrv_leader::routes::drop"),
    ("metasrv_leader::old_leases", "metasrv_leader::term::old_leases"),
    ("metasrv_leader::ranges", "metasrv_leader::routes::ranges"),
    ("metasrv_leader::regions", "metasrv_leader::openings"),
    ("metasrv_leader::regions", "metasrv_leader::routes"),
    ("metasrv_leader::regions", "metasrv_leader::routes::create"),
    ("metasrv_leader::regions", "metasrv_leader::routes::region_ids"),
    ("metasrv_leader::resign", "metasrv_leader::term::resign"),
    ("metasrv_leader::storage_changes", "metasrv_leader::recovery::storage_changes"),
    ("metasrv_leader::term", "metasrv_leader::takeover::begin"),
    ("metasrv_leader::term_writer", "metasrv_leader::term::writer"),
    ("metasrv_leader::unreadable_records", "metasrv_leader::takeover::unreadable_records"),
];

/// Returns the filter with a rule for the present path of each moved module that its rules match.
///
/// A rule matches by prefix, and the longest one decides. A rule that names the present path wins.
pub(crate) fn with_present_paths(filter: &str) -> String {
    // The leader's modules have moved twice: into their crate, and within it.
    with_next_paths(&with_next_paths(filter))
}

fn with_next_paths(filter: &str) -> String {
    let rules: Vec<(&str, &str)> =
        filter.split(',').filter_map(|rule| Some(rule.split_at(rule.find(['[', '='])?))).collect();
    let mut added: Vec<(String, &str)> = Vec::new();
    for (old, new) in MOVED {
        let covering = rules.iter().filter(|(target, _)| old.starts_with(target));
        if let Some((_, rest)) =
            covering.max_by_key(|(target, _)| target.len()).filter(|(target, _)| !new.starts_with(target))
        {
            added.push(((*new).to_owned(), rest));
        }
    }
    for (target, rest) in &rules {
        let enclosing = MOVED.iter().filter_map(|(old, new)| Some((new, target.strip_prefix(old)?)));
        if let Some((new, inner)) =
            enclosing.min_by_key(|(_, inner)| inner.len()).filter(|(_, inner)| inner.starts_with("::"))
        {
            added.push((format!("{new}{inner}"), rest));
        }
    }
    added.retain(|(path, _)| rules.iter().all(|(target, _)| target != path));
    added.iter().fold(filter.to_owned(), |all, (path, rest)| format!("{all},{path}{rest}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn has(filter: &str, rule: &str) -> bool {
        with_present_paths(filter).split(',').any(|present| present == rule)
    }

    #[test]
    fn a_released_path_matches_the_present_module() {
        assert!(has("info,metasrv::election=debug", "metasrv_server::election=debug"));
        assert!(has("metasrv::etcd::watch=trace", "metasrv_store::etcd::watch=trace"));
        for filter in ["metasrv::leader::ranges=debug", "metasrv_leader::ranges=debug"] {
            assert!(has(filter, "metasrv_leader::routes::ranges=debug"));
        }
        assert!(has("datanode::sidecar=debug", "datanode_sidecar=debug"));
        assert!(has("datanode::sidecar::life=off", "datanode_sidecar::life=off"));
        let nested = "metasrv::control=debug,metasrv::control::ports=off";
        assert!(has(nested, "metasrv_control::procedures=debug"));
        assert!(has(nested, "metasrv_control::monitors::ports=off"));
        assert!(!has(nested, "metasrv_control::monitors::ports=debug"));
    }

    #[test]
    fn other_filters_stay_as_they_are() {
        for filter in ["info", "warn,metasrv=debug", "metasrv_server::election=debug,h2=off"] {
            assert_eq!(with_present_paths(filter), filter);
        }
    }
}
