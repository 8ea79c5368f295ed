//! [`Buffer`]: the part of a body that a node keeps in memory.

use std::collections::VecDeque;

use axum::body::Bytes;

use super::meter::{BlockCharge, SMALL_BYTES};

/// Maximum number of bytes of one body that a node keeps in memory.
pub const MAX_BUFFERED_BYTES: usize = 2 << 20;

/// Copies chunks into blocks of [`SMALL_BYTES`]. A small chunk would keep hyper's whole buffer alive, and blocks of one
/// size do not fragment the heap.
#[derive(Default)]
pub(super) struct Buffer {
    /// The blocks that readers can share.
    blocks: VecDeque<Bytes>,
    /// The block after those.
    tail: Vec<u8>,
    pub length: usize,
    /// The charge for the tail, unless that is the first block.
    pub charge: Option<Box<dyn BlockCharge>>,
    /// Whether the body has exceeded its limit, or the budget.
    pub is_full: bool,
}

impl Buffer {
    /// Appends a chunk, even if that makes the buffer full.
    pub fn push(&mut self, mut chunk: &[u8]) {
        while !chunk.is_empty() {
            if self.tail.len() == SMALL_BYTES {
                self.close_block();
            }
            let (part, rest) = chunk.split_at(chunk.len().min(SMALL_BYTES - self.tail.len()));
            if self.tail.is_empty() && self.length >= SMALL_BYTES {
                self.tail.reserve_exact(SMALL_BYTES);
                self.is_full |= self.charge.as_mut().is_some_and(|charge| !charge.begin_block(self.length));
            }
            self.tail.extend_from_slice(part);
            (self.length, chunk) = (self.length + part.len(), rest);
        }
        self.is_full |= self.length > MAX_BUFFERED_BYTES;
    }

    fn close_block(&mut self) {
        let bytes = std::mem::take(&mut self.tail);
        self.blocks.push_back(match self.charge.as_mut().filter(|_| self.length > SMALL_BYTES) {
            Some(charge) => charge.finish_block(bytes),
            None => bytes.into(),
        });
    }

    /// Takes the bytes, if they are in one block.
    pub fn take_small(&mut self) -> Option<Bytes> {
        self.blocks.is_empty().then(|| std::mem::take(&mut self.tail).into())
    }

    /// Returns all bytes, in chunks that are not empty. The charge for each lasts until it is dropped.
    pub fn share(&mut self) -> VecDeque<Bytes> {
        if !self.tail.is_empty() {
            self.close_block();
        }
        self.blocks.clone()
    }
}
