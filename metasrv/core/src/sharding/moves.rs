//! Passes the smoothed loads of a sharding round to the [balancing planner](crate::balance), and returns its
//! moves by load as sharding steps.

use std::collections::BTreeMap;

use super::advice::{Planned, Step, Trigger};
use super::failures::Kind;
use super::plan::{Plan, RegionEntry};
use super::view::{Auto, Membership};
use crate::balance::{self, Class, Fleet, LOAD_SCALE, Measure, Mobility, MoveReason, Options, Participation};
use crate::id::RegionId;
use crate::placement::is_allowed;

impl Plan<'_> {
    /// Plans the moves for the keyspaces in mode `auto`. The limits on migrations apply only to mode `on`.
    pub(super) fn plan_moves(&mut self, auto: Auto, steps: &mut Vec<Planned>) {
        let (view, constraints) = (self.view, self.constraints);
        let class = |(index, keyspace): (usize, &'_ super::Keyspace)| {
            let is_weighed = keyspace.auto == auto || keyspace.auto == Auto::On;
            Class::new(Some(index), if is_weighed { Measure::Load } else { Measure::Count }, &[])
        };
        let classes: Vec<Class<'_>> = view.keyspaces.iter().enumerate().map(class).collect();
        let regions: Vec<balance::Region> =
            self.entries.iter().filter_map(|it| self.planner_region(it, auto)).collect();
        let nodes = self.planner_nodes(&regions, auto);
        let accepts = |node: usize, class: usize| {
            let (datanode, keyspace) = (&view.datanodes[node], &view.keyspaces[class]);
            is_allowed(&keyspace.zones, datanode.zone)
                && constraints.served.get(&datanode.node).is_none_or(|served| served.contains(&keyspace.id))
        };
        let options = Options {
            by_count: false,
            max_moves: constraints.max_moves.filter(|_| auto == Auto::On).unwrap_or(usize::MAX),
            load_budget: self.allowance.moves,
            progress: self.progress.clone(),
            ..Options::default()
        };
        let plan = balance::plan(&Fleet::new(&nodes, &classes, &regions, &accepts), &options);
        if auto == Auto::On {
            (self.progress, self.is_limited) = (plan.progress, plan.is_limited);
        }
        let order: BTreeMap<RegionId, usize> =
            plan.moves.iter().zip(0..).map(|(it, at)| (it.region, at)).collect();
        let moving =
            self.entries.iter().zip(0..).filter_map(|(it, at)| Some((*order.get(&it.region.region)?, at)));
        for (step, entry) in moving.collect::<BTreeMap<usize, usize>>() {
            steps.extend(self.apply_move(entry, &plan.moves[step], auto));
        }
    }

    fn planner_region(&self, entry: &RegionEntry<'_>, auto: Auto) -> Option<balance::Region> {
        let id = entry.region.region;
        let is_movable = entry.keyspace.auto == auto
            && self.is_free(entry)
            && self.paused_until(Kind::Move, entry).is_none();
        let mobility = match self.memory.cooldown_end(id) {
            _ if !is_movable => Mobility::Fixed,
            Some(_) => Mobility::Cooling,
            None => Mobility::Free,
        };
        let (load, bytes) = (entry.history.heat, entry.region.bytes);
        Some(balance::Region {
            load,
            bytes,
            mobility,
            ..balance::Region::new(id, entry.node?, entry.keyspace_index)
        })
    }

    fn planner_nodes(&self, regions: &[balance::Region], auto: Auto) -> Vec<balance::Node<'_>> {
        let mut listed = vec![0_usize; self.view.datanodes.len()];
        regions.iter().for_each(|region| listed[region.node] += 1);
        let mut kinds = BTreeMap::new();
        let nodes = self.view.datanodes.iter().zip(listed).map(|(datanode, listed)| {
            let member = self.constraints.members.get(&datanode.node).unwrap_or(Membership::DEFAULT);
            let next_kind = kinds.len();
            balance::Node {
                weight: datanode.weight,
                zone: datanode.zone,
                host: &member.host,
                kind: *kinds.entry(self.constraints.served.get(&datanode.node)).or_insert(next_kind),
                participation: match (member.takes_part, datanode.takes_regions) {
                    (false, _) => Participation::None,
                    (true, false) => Participation::SourceOnly,
                    (true, true) => Participation::Full,
                },
                max_regions: member.max_regions,
                slots: if auto == Auto::On { member.slots } else { usize::MAX },
                is_new: member.is_new,
                other_load: datanode.other_load.saturating_mul(LOAD_SCALE),
                other_regions: member.regions.saturating_sub(listed),
                former_regions: &member.former_regions,
                remembered_regions: &member.remembered_regions,
                ..balance::Node::new(datanode.node, datanode.storage)
            }
        });
        nodes.collect()
    }

    /// Counts a move as executed for the rest of the round, and returns its step.
    fn apply_move(&mut self, entry: usize, planned: &balance::Move, auto: Auto) -> Option<Planned> {
        let MoveReason::Load { load, from_percent, to_percent, then_percent, is_free } = planned.reason
        else {
            return None;
        };
        let to = self.nodes.iter().position(|node| node.id == planned.to)?;
        let entry = self.entries.get_mut(entry)?;
        let (from, heat) = (entry.node.replace(to)?, entry.history.heat);
        entry.is_planned = true;
        self.nodes[from].heat = self.nodes[from].heat.saturating_sub(heat);
        self.nodes[to].heat = self.nodes[to].heat.saturating_add(heat);
        if !is_free {
            self.allowance.moves = self.allowance.moves.saturating_sub(1);
            self.charged.extend((auto == Auto::On).then_some(planned.region));
        }
        let why = Trigger::Uneven { load, from: planned.from, from_percent, to_percent, then_percent };
        Some(Planned {
            keyspace: entry.keyspace.id,
            step: Step::Move { region: planned.region, to: planned.to },
            why,
        })
    }
}
