//! Tests of the validation of heartbeat requests.

use metasrv_core::id::{ClusterId, NodeId};
use metasrv_proto::meta::{Peer, RegionStat};
use proptest::prelude::*;
use prost::Message as _;

use super::*;

fn node() -> NodeKey {
    NodeKey::datanode(ClusterId(0), NodeId(1))
}

fn request() -> HeartbeatRequest {
    HeartbeatRequest {
        peer: Some(Peer { id: 1, addr: "127.0.0.1:4001".to_owned() }),
        node_epoch: 7,
        ..HeartbeatRequest::default()
    }
}

fn refusal(change: impl FnOnce(&mut HeartbeatRequest)) -> String {
    let mut request = request();
    change(&mut request);
    check_body(&request, &node()).expect_err("was accepted").message().to_owned()
}

#[test]
fn each_refusal_names_its_field() {
    assert!(check_body(&request(), &node()).is_ok());
    assert!(refusal(|r| r.peer = Some(Peer { id: 2, addr: "a:1".to_owned() })).starts_with("peer.id"));
    for addr in ["", "host", "host:", "host:0", ":1", "a b:1", "host:99999", "http://host:1", "::1:80"] {
        assert!(
            refusal(|r| r.peer = Some(Peer { id: 1, addr: addr.to_owned() })).starts_with("peer.addr"),
            "{addr}"
        );
    }
    assert!(
        check_body(
            &HeartbeatRequest { peer: Some(Peer { id: 0, addr: "[::1]:80".to_owned() }), ..request() },
            &node()
        )
        .is_ok()
    );
    assert!(
        refusal(|r| {
            r.peer = None;
            r.region_stats = vec![RegionStat::default()];
        })
        .starts_with("peer")
    );
    assert!(refusal(|r| r.region_stats = vec![RegionStat::default(); 100_001]).starts_with("region_stats"));
    let set = RegionSet { wcus: -1, ..RegionSet::default() };
    assert!(refusal(|r| r.region_set = Some(set)).starts_with("region_set"));
    let many = RegionSet { closed_region_ids: vec![1; 100_001], ..RegionSet::default() };
    assert!(refusal(|r| r.region_set = Some(many)).starts_with("region_set.closed_region_ids"));
    let without_epoch = refusal(|r| {
        r.region_set = Some(RegionSet::default());
        r.region_stats = vec![RegionStat::default()];
    });
    assert!(without_epoch.starts_with("region_stats.epoch"), "{without_epoch}");
    let beyond = RegionStat { epoch: u64::MAX, ..RegionStat::default() };
    assert!(refusal(|r| r.region_stats = vec![beyond]).starts_with("region_stats.epoch"));
    let engine = "x".repeat(300);
    assert!(
        refusal(|r| r.region_stats = vec![RegionStat { engine, ..RegionStat::default() }])
            .starts_with("region_stats.engine")
    );
}

/// Checks that a process with the highest accepted node epoch can still be succeeded by newer processes.
#[test]
fn each_epoch_that_is_accepted_leaves_room_for_a_successor() {
    let of = |node_epoch| HeartbeatRequest { node_epoch, ..request() };
    let refused = check_node_epoch(&of(MAX_NODE_EPOCH + 1), || None).expect_err("no clock shows it");
    assert!(refused.message().starts_with("node_epoch"), "{refused}");
    let mut known = MAX_NODE_EPOCH;
    check_node_epoch(&of(known), || None).unwrap();
    for _ in 0..3 {
        check_node_epoch(&of(known + 1), || Some(known)).unwrap();
        check_node_epoch(&of(known + MAX_EPOCHS_AHEAD), || Some(known)).unwrap();
        check_node_epoch(&of(known + MAX_EPOCHS_AHEAD + 1), || Some(known)).expect_err("too far ahead");
        known += MAX_EPOCHS_AHEAD;
    }
}

#[test]
fn a_header_is_needed_and_its_version_and_role_known() {
    let good = RequestHeader { protocol_version: 1, member_id: 1, ..RequestHeader::default() };
    assert!(check_header(Some(&good)).is_ok());
    assert!(check_header(None).is_err());
    let version = RequestHeader { protocol_version: 2, ..good.clone() };
    assert!(
        check_header(Some(&version)).expect_err("version").message().starts_with("header.protocol_version")
    );
    let role = RequestHeader { role: 9, ..good };
    assert!(check_header(Some(&role)).expect_err("role").message().starts_with("header.role"));
}

#[test]
fn what_the_first_message_fixed_does_not_change() {
    let mut fixed = StreamIdentity { sent: node(), process: None, begun: false, last_duration_ms: 0 };
    let mut next = request();
    next.duration_since_epoch = 100;
    assert!(fixed.check_message(&next, &node(), &node()).is_ok());
    let other = NodeKey::datanode(ClusterId(0), NodeId(2));
    let refused = fixed.check_message(&next, &other, &node()).expect_err("another node");
    assert!(refused.message().starts_with("header.member_id"));
    let restarted = HeartbeatRequest { node_epoch: 8, ..next.clone() };
    assert!(
        fixed
            .check_message(&restarted, &node(), &node())
            .expect_err("epoch")
            .message()
            .starts_with("node_epoch")
    );
    let backwards = HeartbeatRequest { duration_since_epoch: 99, ..next };
    let refused = fixed.check_message(&backwards, &node(), &node()).expect_err("time");
    assert!(refused.message().starts_with("duration_since_epoch"));
}

proptest! {
    /// Checks that no decodable request makes validation panic. Feeds random bytes and mutated valid
    /// requests, as on one stream.
    #[test]
    fn no_request_panics(
        noise in prop::collection::vec(any::<u8>(), 0..200),
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..8),
    ) {
        let sent = RequestHeader { protocol_version: 1, member_id: 1, ..RequestHeader::default() };
        let stat = RegionStat { region_id: 1, engine: "engine".to_owned(), ..RegionStat::default() };
        let good = HeartbeatRequest { header: Some(sent), region_stats: vec![stat; 3], ..request() };
        let mut changed = good.encode_to_vec();
        for (at, byte) in changes {
            let at = at.index(changed.len());
            changed[at] = byte;
        }
        let mut fixed = StreamIdentity { sent: node(), process: None, begun: false, last_duration_ms: 0 };
        for bytes in [good.encode_to_vec(), noise, changed] {
            let Ok(request) = HeartbeatRequest::decode(bytes.as_slice()) else { continue };
            let Ok((_, sent)) = check_header(request.header.as_ref()) else { continue };
            let _ = (check_member_id(&sent), check_body(&request, &sent));
            let _ = fixed.check_message(&request, &sent, &node());
        }
        prop_assert!(fixed.begun, "the good request was not looked at: this proves nothing");
    }
}
