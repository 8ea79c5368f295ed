//! The framework that all models share: bounds, an optional injected bug, and the adapter to `stateright`.

use stateright::{Model, Property};

use crate::slip::Slip;

/// The states, steps and properties of one model. Each model implements this trait for its `Bounds`.
pub trait Specification: Sized {
    /// One state of the model.
    type World: Clone + PartialEq;
    /// One transition between states.
    type Step;

    /// Returns the states in which a search starts.
    fn initial_worlds(model: &Bounded<Self>) -> Vec<Self::World>;

    /// Appends the steps to try in `world`. The list may include steps that `apply` rejects.
    fn steps(model: &Bounded<Self>, world: &Self::World, steps: &mut Vec<Self::Step>);

    /// Applies `step` to `world`. Returns `None` if the step is not possible; the caller then discards `world`.
    fn apply(model: &Bounded<Self>, world: &mut Self::World, step: Self::Step) -> Option<()>;

    /// Returns the invariants, and the situations that a search must reach.
    fn properties(model: &Bounded<Self>) -> Vec<Property<Bounded<Self>>>;
}

/// A model that is ready to be searched.
#[derive(Clone, Debug)]
pub struct Bounded<B> {
    /// The limits of the search.
    pub bounds: B,
    /// The injected bug, if any.
    pub slip: Option<Slip>,
}

impl<B> Bounded<B> {
    /// Returns whether `slip` is the injected bug.
    pub(crate) fn makes(&self, slip: Slip) -> bool {
        self.slip == Some(slip)
    }
}

impl<B: Specification> Model for Bounded<B> {
    type State = B::World;
    type Action = B::Step;

    fn init_states(&self) -> Vec<B::World> {
        B::initial_worlds(self)
    }

    fn actions(&self, world: &B::World, steps: &mut Vec<B::Step>) {
        B::steps(self, world, steps);
    }

    /// A step that changes nothing is not a transition.
    fn next_state(&self, world: &B::World, step: B::Step) -> Option<B::World> {
        let mut next = world.clone();
        B::apply(self, &mut next, step)?;
        (next != *world).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        B::properties(self)
    }
}
