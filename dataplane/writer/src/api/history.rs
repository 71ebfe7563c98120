//! Refuses the calls of a client that knows that a recovery has replaced this Writer.
//!
//! A Writer that has lost its bucket cannot find that out by itself, and would acknowledge appends
//! that no consumer ever gets. The refusal only affects that call, so a client cannot stop a Writer.

use std::convert::Infallible;
use std::task::{Context, Poll};

use futures::{FutureExt as _, TryFutureExt as _, future};
use pyramid_protocol::pb::v1::{History, Reason, Refusal};
use pyramid_state::State;
use tokio::sync::watch;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{BoxFuture, Service};
use tonic::server::NamedService;

use crate::member::MemberPhase;

/// A layer that checks the histories in a request, and adds that of the replica to the response.
#[derive(Clone)]
pub(super) struct HistoryCheck<S> {
    pub(super) service: S,
    pub(super) phase: watch::Receiver<MemberPhase>,
}

impl<S: NamedService> NamedService for HistoryCheck<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for HistoryCheck<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Response<Body>, Infallible>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let known = History::take_all(request.headers_mut());
        let member = self.phase.borrow().member();
        let checked = match member {
            Ok(member) => member.view.read(|state, _| check(state, &known)).map(Some),
            // The service refuses the call, unless it only asks for the volume at this address.
            Err(_) if known.is_empty() => Ok(None),
            // The replica may have started by the time that the service gets the call.
            Err(refusal) => Err(refusal),
        };
        match checked {
            Ok(own) => {
                let responding = self.service.call(request).map_ok(move |mut response| {
                    if let Some(own) = own {
                        own.put(response.headers_mut());
                    }
                    response
                });
                responding.boxed()
            }
            Err(refusal) => future::ok(refusal.into_status().into_http()).boxed(),
        }
    }
}

/// Returns the history of `state`, unless one of the `known` ones has replaced it.
fn check(state: &State, known: &[History]) -> Result<History, Refusal> {
    let own = state.history();
    let mut successors = known.iter().filter(|it| it.replaces(&own));
    let Some(successor) = successors.find(|it| !state.is_discarded(it.epoch)) else {
        return Ok(own);
    };
    let message = format!(
        "this Writer is in epoch {}, which the client has seen replaced by epoch {}; connect to \
         the recovered Writer, or restart the client if that recovery was only a trial",
        own.epoch, successor.epoch
    );
    Err(Refusal::new(Reason::Unavailable, message))
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::pb::stored::v1::DiscardEpoch;
    use pyramid_protocol::pb::stored::v1::command::Command;
    use pyramid_state::fixture::{TestLog, epoch};

    use super::*;

    #[test]
    fn only_an_ancestor_is_refused_until_it_discards_the_trial() {
        let [mut real, mut trial, mut failback] = [(); 3].map(|()| TestLog::with_orders(0));
        trial.start_epoch(epoch(1));
        failback.start_epoch(epoch(1) + 1);
        let known = [trial.state.history()];
        let served = [&real, &trial, &failback].map(|it| check(&it.state, &known).is_ok());
        assert_eq!(served, [false, true, true]);

        real.command(Command::DiscardEpoch(DiscardEpoch { epoch: epoch(1) }));
        let returned = check(&real.state, &known).unwrap();
        assert!(check(&trial.state, &[returned]).is_err());
    }
}
