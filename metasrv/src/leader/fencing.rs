//! Whether metasrv relies on storages that refuse older writers.
//!
//! | state | a datanode may | a region of a lost datanode moves |
//! | --- | --- | --- |
//! | off | write until its lease ends | once every lease that it may have had is over |
//! | begins | the same | the same; a datanode whose storage does not refuse older writers is not admitted any more |
//! | on | write until its storage refuses it | at once: its next leader raises the epoch at the storage |
//! | ends | write until its lease ends, once it hears so | at once, as long as some datanode may not have heard |
//!
//! So an outage of metasrv or etcd stops no writer. What makes it safe is that all datanodes have such storages: none other is admitted from
//! before the first is told to write on, until the last has said that it does not any more.

mod past_lease;

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU8, Ordering};

use metasrv_proto::admin::FencingRecord;

use crate::schema::record::Versioned;

pub use past_lease::PastLease;

/// See the module.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reliance {
    /// Leases protect.
    Off,
    /// It is about to be stored that storages do.
    Begins,
    /// Storages protect.
    On,
    /// They do until every datanode goes by its leases again.
    Ends,
}

impl Reliance {
    const ALL: [Reliance; 4] = [Reliance::Off, Reliance::Begins, Reliance::On, Reliance::Ends];

    /// Its name, in answers.
    pub fn name(self) -> &'static str {
        match self {
            Reliance::Off => "off",
            Reliance::Begins => "begins",
            Reliance::On => "on",
            Reliance::Ends => "ends",
        }
    }
}

/// The present state, and the record of it.
#[derive(Default)]
pub struct Fencing {
    state: AtomicU8,
    /// Mod revision of the record; 0: there is none.
    revision: AtomicI64,
    /// A change of the record is on its way.
    changing: AtomicBool,
}

impl Fencing {
    /// As an earlier term left it.
    pub fn inherited(record: Option<&Versioned<FencingRecord>>) -> Fencing {
        let fencing = Fencing::default();
        if let Some(Versioned { value, revision }) = record {
            fencing.stored(if value.ends { Reliance::Ends } else { Reliance::On }, *revision);
        }
        fencing
    }

    /// The present state.
    pub fn state(&self) -> Reliance {
        let at = usize::from(self.state.load(Ordering::Acquire));
        Reliance::ALL.get(at).copied().unwrap_or(Reliance::Off)
    }

    /// Whether a region is free as soon as another datanode opens it.
    pub fn is_relied_on(&self) -> bool {
        matches!(self.state(), Reliance::On | Reliance::Ends)
    }

    /// Whether datanodes may write past their leases.
    pub fn lets_write_on(&self) -> bool {
        self.state() == Reliance::On
    }

    /// Whether only datanodes are admitted whose storage refuses older writers.
    pub fn is_demanded(&self) -> bool {
        self.state() != Reliance::Off
    }

    /// Mod revision of the record; 0: there is none.
    pub fn revision(&self) -> i64 {
        self.revision.load(Ordering::Acquire)
    }

    /// Begins a change of the record. `false`: one is on its way.
    pub fn begin_change(&self) -> bool {
        !self.changing.swap(true, Ordering::AcqRel)
    }

    /// Before the record is written, or where it could not be.
    pub fn set(&self, state: Reliance) {
        self.state.store(state as u8, Ordering::Release);
    }

    /// The record says this since this revision; 0: it is gone.
    pub fn stored(&self, state: Reliance, revision: i64) {
        self.revision.store(revision, Ordering::Release);
        self.set(state);
    }

    /// The change has ended, however it did.
    pub fn end_change(&self) {
        self.changing.store(false, Ordering::Release);
    }
}
