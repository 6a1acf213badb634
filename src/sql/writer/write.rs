//! The unit of work in a batch.

use super::Writer;
use crate::failure::Failure;
use crate::session::progress::{Progress, Stop};
use crate::session::segment::Segment;
use crate::session::step::{StepOutcome, StepResult};
use crate::values::{Reply, Request};

/// One member of a batch. It receives one reply.
#[derive(Clone, Debug)]
pub enum Write {
    /// A request of rqlite's API.
    Request(Request),
    /// Steps of a session that has no open transaction.
    Steps(Segment),
}

impl From<Request> for Write {
    fn from(request: Request) -> Self {
        Self::Request(request)
    }
}

impl Write {
    /// The reply if this write fails as a whole.
    pub(super) fn failed_reply(&self, failure: Failure) -> Reply {
        match self {
            Self::Request(_) => failure.into(),
            Self::Steps(segment) => failed_steps(segment, failure),
        }
    }

    /// Whether the write needs a batch of its own; see [`Writer::runs_alone`].
    #[must_use]
    pub fn runs_alone(&self) -> bool {
        matches!(self, Self::Request(request) if Writer::runs_alone(request))
    }

    /// Whether a failed statement undoes the whole write.
    #[must_use]
    pub const fn is_atomic(&self) -> bool {
        matches!(self, Self::Request(request) if request.transaction)
    }

    /// Returns the approximate memory use of the write in bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        match self {
            Self::Request(request) => request.weight(),
            Self::Steps(segment) => segment.weight(),
        }
    }
}

/// The reply to steps that fail as a whole. Its only result has the error code.
pub(super) fn failed_steps(segment: &Segment, failure: Failure) -> Reply {
    let error = Some(failure.message.clone());
    let progress = Progress {
        results: vec![StepResult {
            outcome: StepOutcome::Failed(failure.into()),
            is_autocommit: true,
        }],
        state: segment.state,
        result_bytes: 0,
        stop: Stop::Finished,
    };
    Reply {
        error,
        ..progress.into()
    }
}
