//! Builds the response of `Admin.GetInfo`, which is available in every phase.

use std::cmp::Reverse;

use pyramid_protocol::DrainToken;
use pyramid_protocol::pb::v1::{self as pb, DataState, FaultKind};
use pyramid_runtime::millis;
use pyramid_state::State;
use pyramid_tls::Tls;
use pyramid_wal::WalIdentity;

use crate::log::raft::PeerStatus;
use crate::member::{Member, MemberPhase};
use crate::objects::store::keks::fingerprint;

/// The number of shares in a response.
const TENANT_SHARES_MAX: usize = 16;

pub(super) fn replica_info(phase: &MemberPhase, tls: Option<&Tls>) -> pb::GetInfoResponse {
    let info = match phase {
        MemberPhase::Serving(member) => member_info(member),
        MemberPhase::Starting(WalIdentity {
            cluster_id,
            node_id,
            disk_id,
            ..
        }) => pb::GetInfoResponse {
            cluster_id: cluster_id.to_vec().into(),
            node_id: *node_id,
            disk_id: disk_id.to_vec().into(),
            data_state: DataState::Member.into(),
            starting: true,
            ..Default::default()
        },
        MemberPhase::Empty => pb::GetInfoResponse {
            data_state: DataState::Empty.into(),
            ..Default::default()
        },
    };
    let (trust_bundle_sha256, serving_certificate_serial) = match tls.map(Tls::status) {
        Some(status) => (status.bundle_sha256, status.serial),
        None => Default::default(),
    };
    pb::GetInfoResponse {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        trust_bundle_sha256,
        serving_certificate_serial,
        ..info
    }
}

fn member_info(member: &Member) -> pb::GetInfoResponse {
    let consensus = &member.consensus;
    let usage = member.usage();
    let log = member.wal.log_state();
    let raft = consensus.status();
    let report = consensus.report();
    let members = consensus.members();
    let peers = consensus
        .peers()
        .into_iter()
        .map(|peer| peer_info(peer, &report))
        .collect();
    let own = members
        .nodes
        .get(&member.node_id)
        .cloned()
        .unwrap_or_default();
    let data_state = if consensus.removal().is_some() {
        DataState::Removed
    } else {
        DataState::Member
    };
    let state = member.view.read(|state, _| state.clone());
    let drain_error = state.drained_index().and_then(|_| describe_losses(&state));
    let drain_state = match state.drained_index() {
        None => pb::DrainState::Unspecified,
        Some(_) if drain_error.is_some() => pb::DrainState::RecordsLost,
        Some(index) if member.shipper.is_archived(index) => pb::DrainState::Drained,
        Some(_) => pb::DrainState::Draining,
    };
    let drain_token = state
        .drained_since_index()
        .filter(|_| drain_state == pb::DrainState::Drained)
        .map(|index| DrainToken::new(&member.cluster_id, state.epoch(), index).to_string());
    let highest_id = members.nodes.keys().last().copied().unwrap_or(0);
    let leader = member.check_serving().is_ok();
    let restart_hazard = member.chunks.keks.rejection().map(|error| {
        format!("its keys exist only in memory, because it has rejected the key file: {error}")
    });
    pb::GetInfoResponse {
        cluster_id: member.cluster_id.to_vec().into(),
        node_id: member.node_id,
        disk_id: member.disk_id.to_vec().into(),
        data_state: data_state.into(),
        leader,
        leader_id: raft.leader.unwrap_or(0),
        term: raft.term,
        epoch: state.epoch(),
        applied_index: state.applied().map_or(0, |at| at.index),
        committed_index: log.committed.map_or(0, |at| at.index),
        last_log_term: log.last.map_or(0, |at| at.term),
        last_log_index: log.last.map_or(0, |at| at.index),
        log_time_ms: state.time_ms(),
        config_index: members.id.map_or(0, |at| at.index),
        voters: members.voters.iter().copied().collect(),
        outgoing_voters: members.outgoing.iter().copied().collect(),
        next_node_id: state.next_node_id().max(highest_id + 1),
        peers,
        writer_address: own.writer_address,
        raft_address: own.raft_address,
        too_far_behind: consensus.is_too_far_behind(),
        feature_level: state.feature_level(),
        feature_level_max: report.feature_level_max,
        faults: report.faults,
        fence: consensus.out_of_service().unwrap_or_default(),
        wal_bytes: usage.used_bytes,
        wal_bytes_max: usage.max_bytes,
        smallest_wal_budget: consensus.smallest_budget(),
        open_seals: u64::try_from(state.open_seal_count()).unwrap_or(u64::MAX),
        shipping_error: member.shipper.last_error(),
        keks: kek_infos(member, &state),
        window_ended_index: state.recovery_window().ended_index.unwrap_or(0),
        drain_state: drain_state.into(),
        drain_token: drain_token.unwrap_or_default(),
        drain_error: drain_error.unwrap_or_default(),
        append_refusal: append_refusal(member, &state)
            .filter(|_| leader)
            .unwrap_or_default(),
        restart_hazard: restart_hazard.unwrap_or_default(),
        tenant_shares: if leader {
            tenant_shares(member)
        } else {
            Vec::new()
        },
        ..Default::default()
    }
}

fn tenant_shares(member: &Member) -> Vec<pb::TenantShare> {
    let mut shares = member.fullest_shares();
    shares.sort_by_key(|(.., share)| Reverse((share.used_percent(), share.used)));
    let shares = shares
        .into_iter()
        .map(|(pool, tenant, share)| pb::TenantShare {
            tenant: tenant.to_string(),
            pool: pool.to_string(),
            used: share.used as u64,
            used_percent: u32::try_from(share.used_percent()).unwrap_or(u32::MAX),
        });
    shares.take(TENANT_SHARES_MAX).collect()
}

/// Returns why a leader stores no append, whatever its stream.
fn append_refusal(member: &Member, state: &State) -> Option<String> {
    let consensus = &member.consensus;
    let usage = member.usage();
    let peers = consensus.peers();
    let faults = consensus.report().faults;
    let acknowledges = |id: u64| {
        id == member.node_id
            || peers
                .iter()
                .any(|it| it.node_id == id && it.can_acknowledge())
    };
    let text = if state.drained_index().is_some() {
        "the Writer is drained; finish the move, or run `pyramid drain --undo`"
    } else if let Some(fault) = faults.iter().find(|it| it.kind() == FaultKind::Disk) {
        fault.message.as_str()
    } else if usage.is_disk_full {
        "a volume that it needs is full"
    } else if member.is_wal_full() {
        "the write-ahead log is full until more records are shipped to the object store"
    } else if consensus.members().is_quorum(acknowledges) {
        return None;
    } else {
        "no majority of the replicas stores new entries"
    };
    Some(text.to_owned())
}

/// Names the first known loss that is not accepted, if there is one.
fn describe_losses(state: &State) -> Option<String> {
    let affected = || state.streams().filter(|stream| stream.lost_records() > 0);
    let stream = affected().min_by(|a, b| a.name.cmp(&b.name))?;
    let offsets = stream.unaccepted_losses().next()?;
    Some(format!(
        "records are lost; restore their objects, or run `pyramid stream accept-loss`. Affected \
         streams: {}. The first loss is at offsets {} to {} (exclusive) of {}",
        affected().count(),
        offsets.start,
        offsets.end,
        stream.name
    ))
}

fn peer_info(peer: PeerStatus, own: &pb::ReplicaReport) -> pb::PeerInfo {
    let report = &peer.report;
    let different = report
        .settings
        .iter()
        .filter(|setting| !own.settings.contains(setting));
    // A long installation is progress, although the peer stores no entries during it.
    let is_stalled = peer.is_stalled && peer.needed_snapshot.is_none();
    let problem = peer
        .problem()
        .filter(|_| is_stalled || (peer.is_reachable && report.fenced))
        .map(|text| format!("it {text}"));
    pb::PeerInfo {
        node_id: peer.node_id,
        can_acknowledge: peer.can_acknowledge(),
        full: peer.is_replicating() && !peer.can_acknowledge(),
        caught_up: peer.is_caught_up,
        matched_index: peer.matched_index,
        last_contact_ms: peer.last_contact.map(millis),
        too_far_behind: peer.needed_snapshot.is_some(),
        faults: report.faults.clone(),
        feature_level_max: report.feature_level_max,
        different_settings: different.cloned().collect(),
        diverged: peer.is_diverged,
        error: peer.error.or(problem).unwrap_or_default(),
        disk_id: peer.disk_id,
        raft_address: peer.raft_address,
        writer_address: peer.writer_address,
    }
}

fn kek_infos(member: &Member, state: &State) -> Vec<pb::KekInfo> {
    let shared = &member.chunks.keks;
    let keks = shared.loaded();
    let has_active = shared.active(state).is_ok();
    let waiting = match shared.activation(&member.view, &member.consensus) {
        Ok(None) => String::new(),
        _ if member.consensus.leader_term().is_none() => {
            "only the leader activates a key".to_owned()
        }
        Ok(Some(_)) => "it is being activated".to_owned(),
        Err(reason) => reason,
    };
    let needed_until_ms = member.shipper.retired_keks_needed_until_ms(state);
    let info = |id: &str| {
        let unused = member.shipper.is_unused(id);
        pb::KekInfo {
            id: id.to_owned(),
            stream_count: state
                .streams()
                .filter(|stream| stream.wrapped_key.kek_id == id)
                .count() as u64,
            unused,
            needed_until_ms: needed_until_ms.filter(|_| !unused && state.is_kek_retired(id)),
            active: has_active && id == state.kek_id(),
            waiting: if id == keks.newest_id() {
                waiting.clone()
            } else {
                String::new()
            },
            fingerprint: fingerprint(&keks, id),
            unconfirmed: id == keks.newest_id() && shared.is_unconfirmed(&keks, state),
        }
    };
    keks.ids().map(info).collect()
}
