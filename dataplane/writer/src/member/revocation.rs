//! Closes the connections of identities that have lost their last permission.
//!
//! Most calls end by themselves after a revocation, with a refusal. A `Watch` does not, because it
//! also waits for a grant, and HTTP/2 cannot end a call whose client reads no responses.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::{Grantee, SpiffeId};
use tokio::time::sleep;

use super::Member;

/// How long an identity must lack all permissions. Its calls get their refusals in this time. It is
/// also the shortest interval between searches.
const REVOCATION_GRACE: Duration = Duration::from_secs(10);

/// Runs until it is cancelled.
pub(crate) async fn run(member: Arc<Member>) {
    let mut configuration = member.view.configuration();
    while configuration.changed().await.is_ok() {
        let candidates = without_permissions(&member, member.memory.clients.authorized());
        sleep(REVOCATION_GRACE).await;
        for identity in without_permissions(&member, candidates) {
            tracing::info!(%identity, "closing the connections of a client without permissions");
            member.memory.clients.close_all(&identity);
        }
    }
}

/// Returns those `identities` that no open stream and no subscription lists.
fn without_permissions(member: &Member, mut identities: BTreeSet<SpiffeId>) -> BTreeSet<SpiffeId> {
    if identities.is_empty() {
        return identities;
    }
    // The search must not hold the lock that blocks apply.
    let state = member.view.read(|state, _| state.clone());
    let open = state
        .streams()
        .filter(|stream| !stream.closed)
        .map(|stream| &stream.permissions);
    let of_streams = open.flat_map(|it| [&it.appenders, &it.readers, &it.managers, &it.erasers]);
    let lists = of_streams.chain(state.subscriptions("").map(|it| &it.service_accounts));
    let grantees: HashSet<&str> = lists.flatten().map(String::as_str).collect();
    identities.retain(|identity| {
        let wildcard = Grantee::service_accounts_of(identity);
        !grantees.contains(identity.as_str())
            && wildcard.is_none_or(|it| !grantees.contains(it.as_str()))
    });
    identities
}
