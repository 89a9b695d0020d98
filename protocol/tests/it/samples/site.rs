//! Samples of what the hosts of a site tell each other and the control plane.

use novacron_protocol::site::register::{
    Ballot, LeaseRecord, LeaseStatus, Ownership, Proposal, RecordVersion, Register, TakeoverCause,
    Voter, VoterId,
};
use novacron_protocol::wire::site::{
    EventNumber, LeaseReport, Renewal, RenewalReply, SiteEvent, SiteEventKind, SiteMessage,
    SiteReport,
};
use novacron_protocol::{Generation, HostId, Millis, Timestamp};
use uuid::Uuid;

use super::{Samples, vm};

fn host(number: u128) -> HostId {
    HostId::from_uuid(Uuid::from_u128(number))
}

fn offer() -> Ownership {
    Ownership {
        epoch: 4,
        host: host(1),
        standby: host(2),
        has_disks: true,
        takeover: None,
        released_at: Timestamp(3_600_000),
    }
}

fn claim() -> Ownership {
    offer().claimed(Timestamp(86_400_000), TakeoverCause::Vote)
}

pub(crate) fn record() -> LeaseRecord {
    let voters = [VoterId::Host(host(1)), VoterId::Host(host(2)), VoterId::Witness];
    LeaseRecord {
        host: host(1),
        version: RecordVersion { incarnation: 1_000, term: 2 },
        voters: voters.map(|id| Voter { id, installation: 3 }).into(),
        duration: Millis(5_000),
        status: LeaseStatus::Active,
        vms: [(vm(), offer())].into(),
    }
}

fn revoked() -> LeaseRecord {
    LeaseRecord {
        status: LeaseStatus::Revoked,
        vms: [(vm(), claim())].into(),
        ..record().successor()
    }
}

pub(crate) fn proposal() -> Proposal {
    Proposal { record: record(), ballot: Ballot { round: 1, run: 9 }, value: Some(revoked()) }
}

pub(crate) fn register() -> Register {
    let ballot = proposal().ballot;
    Register { record: record(), promised: ballot, accepted: Some((ballot, revoked())) }
}

pub(crate) fn event_number() -> EventNumber {
    EventNumber { installation: 3, sequence: 12 }
}

pub(crate) fn report() -> SiteReport {
    let (at, kind, message) =
        (Timestamp(86_400_000), SiteEventKind::LocalRequest, "stopped".to_owned());
    SiteReport {
        status: LeaseReport {
            voters: vec![VoterId::Host(host(1)), VoterId::Witness],
            lacks_lease: true,
            unreachable: vec![host(1)],
            unready: vec![vm()],
            failing_bmc: Some(host(1)),
            installation: 7,
        },
        takeovers: vec![(vm(), claim())],
        revoked: vec![revoked()],
        events: vec![SiteEvent { number: event_number(), at, kind, vm: Some(vm()), message }],
    }
}

fn renewal() -> Renewal {
    Renewal {
        run: 9,
        sent: Millis(90_000),
        version: record().version,
        is_probe: false,
        is_unverified: false,
    }
}

samples!(site_message: SiteMessage {
    "renew": SiteMessage::Renew(_) => SiteMessage::Renew(renewal()),
    "renewed": SiteMessage::Renewed(_) => SiteMessage::Renewed(RenewalReply {
        request: renewal(),
        installation: 3,
        is_granted: true,
        needs_record: false,
        is_leaving: true,
        fence: Generation(7),
        takeovers: vec![(vm(), claim())],
    }),
    "propose": SiteMessage::Propose(_) => SiteMessage::Propose(proposal().into()),
    "vote": SiteMessage::Vote { installation: _, register: _ } => SiteMessage::Vote {
        installation: 3,
        register: register().into(),
    },
    "decided": SiteMessage::Decided(_) => SiteMessage::Decided(revoked().into()),
});
