//! Faults between a pusher and its handler: requests that are lost, late or doubled, as behind a
//! proxy that retries or in a handler that outlives its timeout.

use std::sync::Arc;

use parking_lot::Mutex;
use pyramid_protocol::pb::v1::PushRequest;
use rand::RngExt;
use rand::rngs::StdRng;

/// In [`RequestMode::Lossy`], each kind of fault hits one in this many requests.
const FAULT_ODDS: usize = 20;

/// Which requests have faults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum RequestMode {
    #[default]
    Reliable,
    Lossy,
    /// Every request is late.
    Stalled,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestFault {
    Lost,
    /// The request fails for the pusher, and may take effect at any later time.
    Late,
    /// The request is handled now, and maybe again at any later time.
    Doubled,
    LostResponse,
    /// The response is outdated when it arrives.
    SlowResponse,
}

impl RequestFault {
    const ALL: [Self; 5] = [
        Self::Lost,
        Self::Late,
        Self::Doubled,
        Self::LostResponse,
        Self::SlowResponse,
    ];
}

/// The faults of the requests to all pods.
#[derive(Clone, Default)]
pub(super) struct RequestFaults(Arc<Mutex<FaultState>>);

#[derive(Default)]
struct FaultState {
    mode: RequestMode,
    late: Vec<PushRequest>,
}

impl RequestFaults {
    pub(super) fn set_mode(&self, mode: RequestMode) {
        self.0.lock().mode = mode;
    }

    /// Selects the fault of a request.
    pub(super) fn draw(&self, rng: &mut StdRng) -> Option<RequestFault> {
        let mode = self.0.lock().mode;
        match mode {
            RequestMode::Reliable => None,
            RequestMode::Lossy => RequestFault::ALL
                .get(rng.random_range(0..FAULT_ODDS))
                .copied(),
            RequestMode::Stalled => Some(RequestFault::Late),
        }
    }

    /// Keeps a request until the simulation takes it.
    pub(super) fn hold(&self, push: PushRequest) {
        self.0.lock().late.push(push);
    }

    /// Removes and returns the requests that are held, oldest first.
    pub(super) fn take_late(&self) -> Vec<PushRequest> {
        std::mem::take(&mut self.0.lock().late)
    }
}
