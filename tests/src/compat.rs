//! The names of release 5934fe6, so that its programs keep compiling. See `docs/upgrading.md`.
//!
//! Each module here is re-exported, hidden from the docs, by the module that it is named after.
//!
//! # Porting from early 0.1.0
//!
//! Programs that use these items have to change:
//!
//! | old | write instead |
//! |---|---|
//! | `ThreadCluster::new(3)` | `ThreadCluster::new(ThreadOptions::new(3))` |
//! | `Backend::state_hash` | `state`; also implement `invite`, `region_state` and `add_store` |
//! | `crashes::full::attack(program)`, `fill`, `ARGUMENT` | `attack()` |
//! | `Named::is_short` | `Generic::is_short` |
//! | `Rule::file`, `function`, `find`, `replace` | `Mutant::changes` |
//! | `Caught::failures`, `test` | `count`, `what` |
//! | `Report::print_json` | `print`, or the fields of the report |
//! | `Process::pause` and `resume` through `&` | borrow the process mutably |

#![allow(deprecated, reason = "the deprecated items are defined here")]

#[cfg(feature = "stores")]
pub(crate) mod processes;
mod wrappers;

pub(crate) mod chaos {
    pub use crate::chaos::{FailedSeed as Found, SeedReport as Report};
    pub use crate::lab::seed::page;

    pub mod plan {
        pub use crate::chaos::faults::{ChaosPlan as Plan, FaultPlan as Faults};
    }
}

pub(crate) mod clients {
    pub use crate::clients::{
        ClientDriver as Driver, CounterTally as Counter, LateAnswer as Late,
        RequestCounts as Requests, RequestGenerator as Wishes, TestClient as Client,
    };
}

pub(crate) mod cluster {
    pub mod backend {
        pub use crate::cluster::{ClusterBackend as Backend, StopMode as Stop};
    }

    pub use crate::cluster::{ClusterBackend as Backend, StopMode as Stop};

    pub mod inside {
        pub use crate::cluster::{LogSight, ThreadOptions};
    }

    pub mod patience {
        pub use crate::cluster::Patience;
    }
}

#[cfg(unix)]
pub(crate) mod crashes {
    pub use crate::crashes::AttackCounts as Counts;
}

pub(crate) mod filter {
    pub use crate::filter::{MessageFilter as Filter, MessageKind as Kind};
}

pub(crate) mod fuzz {
    pub use crate::fuzz::FuzzCounts as Counts;
}

pub(crate) mod generic {
    pub use crate::generic::GenericOutcome as Outcome;

    pub mod suite {
        pub use crate::generic::{Named, SHORT, SUITE, test};
    }
}

pub(crate) mod root {
    pub mod budget {
        pub use crate::time::duration;
    }

    pub mod digest {
        pub use crate::sim::trace::Digest;
    }

    pub mod lists {
        pub use crate::linearizability::lists::{
            AppendOutcome as Appended, ListTally as Tally, ListViolation as Violation, Lists, OpId,
            TOKEN_BYTES,
        };
    }

    pub mod regions {
        pub use crate::cluster::{create_missing, key, regions};
    }

    pub mod rules {
        pub use crate::compat::wrappers::{SWITCH, SWITCH_CODE, plant, rewrite};
        pub use crate::mutants::{Caught, Mutant as Rule, parse};
    }
}

pub(crate) mod linearizability {
    pub use crate::linearizability::{
        CallOutcome as Outcome, Judgement as Verdict, RecordedCall as Call,
    };

    pub mod search {
        pub use crate::linearizability::check;
    }
}

pub(crate) mod linearizability_store {
    pub use crate::linearizability::store::{RequestHistory as Requests, StoreModel as Store};
}

pub(crate) mod script {
    pub use crate::script::{
        FileVerdict as Verdict, ScriptFailure as Failure, ScriptOutcome as Outcome,
    };
}

pub(crate) mod sim {
    pub use crate::sim::{SimFailure as Failure, SimOptions as Options, SimWorld as World};

    pub mod rot {
        pub use crate::sim::world::faults::Rot;
    }
}

pub(crate) mod sim_net {
    pub use crate::sim::net::SimNet as Net;
}

pub(crate) mod sim_trace {
    pub use crate::sim::trace::SimEvent as Event;
}

pub(crate) mod sim_world {
    pub use crate::sim::SimWorld as World;
}
