//! The state as bytes: what a snapshot holds and what equality by hash is computed over.
//!
//! A plain record, of version 1, 2, 4 or 5, has the state itself. A snapshot is a record of version 3: the same
//! behind a byte with that version, compressed with LZ4. Members keep one in memory and send it to others.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, Read as _, Write};

use bincode::de::{BorrowDecoder, Decoder};
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{BorrowDecode, Decode, Encode};
use lz4_flex::frame::{FrameDecoder, FrameEncoder};
use novacron_protocol::encoding::codec::{self, CodecError};
use novacron_protocol::encoding::record::{self, RecordError};
use novacron_protocol::limits::RECORD_BYTES_MAX;
use novacron_protocol::version::Version;
use novacron_protocol::vm::TargetState;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{
    ByteCount, Digest, HostId, LogIndex, MemberId, Millis, OperationId, RequestId, Timestamp,
    TokenId, VmId,
};

use crate::resources::cluster::Disarmed;
use crate::resources::event::{Event, EventLog};
use crate::resources::host::{Host, ResourceUsage};
use crate::resources::image::Image;
use crate::resources::member::Member;
use crate::resources::operation::{Operation, OperationSubject};
use crate::resources::restore::RestoreInfo;
use crate::resources::token::Token;
use crate::resources::user::User;
use crate::resources::vm::Vm;
use crate::resources::vm::replica::ReplicaSet;
use crate::state::idempotency::{CachedResponse, RequestLog};
use crate::state::{ClusterIdentity, Index, State};

/// The format of a snapshot.
pub const SNAPSHOT_VERSION: u16 = 3;
/// The newest of a plain record, and of any.
const PLAIN_VERSION: u8 = 5;

/// Fields are gathered before they are compressed: each is a few bytes.
const BUFFER_BYTES: usize = 64 << 10;

/// Everything of a [`State`] that is not derived; written by [`Content`].
#[derive(Decode)]
struct Image1 {
    applied: LogIndex,
    clock: Timestamp,
    cluster: Option<ClusterIdentity>,
    members: Vec<Member>,
    last_member: MemberId,
    remove_dead_after: Option<Millis>,
    hosts: Vec<Host>,
    vms: Vec<Vm>,
    images: Vec<Image>,
    tokens: Vec<Token>,
    users: Vec<User>,
    operations: Vec<Operation>,
    events: Vec<Event>,
    events_forgotten: [LogIndex; 2],
    requests: Vec<(RequestId, CachedResponse)>,
    revoked: Vec<(Peer, Timestamp)>,
    restore: Option<RestoreInfo>,
    disarmed: Option<Disarmed>,
    returns: Vec<(TokenId, HostId)>,
    returned: Vec<(HostId, Timestamp)>,
}

/// What a state has more than version 1 holds. A record has as many of these as its version knows, after all else.
#[derive(Default)]
struct Additions {
    /// Since version 2.
    held_memory: Vec<(VmId, ByteCount)>,
    /// Since 4.
    replicas: Vec<(VmId, ReplicaSet)>,
    /// Since 5.
    cluster_version: Version,
}

/// Something that VMs or hosts have only since version 2: it is written after all of them, as a part of an
/// addition, and not with each.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Beside<T>(pub T);

impl State {
    /// The state as one sealed record; refused beyond the bound of a record.
    pub fn to_snapshot(&self) -> Result<Vec<u8>, CodecError> {
        self.to_snapshot_with_pauses(|| ())
    }

    /// The same, with a call of `pause` after each 64 KiB.
    pub fn to_snapshot_with_pauses(&self, pause: fn()) -> Result<Vec<u8>, CodecError> {
        record::encode_with(SNAPSHOT_VERSION, |out| {
            let encoder = Counted { inner: FrameEncoder::new(out), len: 0, pause };
            let mut plain = BufWriter::with_capacity(BUFFER_BYTES, encoder);
            let additions = Additions::of(self);
            plain.write_all(&[additions.version()]).map_err(torn)?;
            codec::encode_into(&(Content(self), additions), &mut plain)?;
            let plain = plain.into_inner().map_err(|error| torn(error.into_error()))?;
            if plain.len > RECORD_BYTES_MAX {
                return Err(CodecError::TooLong { len: plain.len, max: RECORD_BYTES_MAX });
            }
            plain.inner.finish().map(drop).map_err(|error| torn(error.into()))
        })
    }

    /// The state as a plain record, of the oldest version that can hold it.
    pub fn to_plain_record(&self) -> Result<Vec<u8>, CodecError> {
        let additions = Additions::of(self);
        record::encode(additions.version().into(), &(Content(self), additions))
    }

    /// The state that a snapshot, or a plain record, holds.
    pub fn from_snapshot(bytes: &[u8]) -> Result<Self, RecordError> {
        let (version, payload) = record::verify(PLAIN_VERSION.into(), bytes)?;
        if version != SNAPSHOT_VERSION {
            return Ok(Self::from_plain(version, payload)?);
        }
        let mut plain = Vec::new();
        let decoder = FrameDecoder::new(payload);
        decoder.take(RECORD_BYTES_MAX as u64).read_to_end(&mut plain).map_err(torn)?;
        match plain.split_first().map(|(version, content)| (*version, content)) {
            Some((version @ (1 | 2 | 4..=PLAIN_VERSION), content)) => {
                Ok(Self::from_plain(version.into(), content)?)
            }
            Some((version, _)) => {
                Err(RecordError::Version { found: version.into(), newest: PLAIN_VERSION.into() })
            }
            None => Err(RecordError::Truncated(0)),
        }
    }

    fn from_plain(version: u16, payload: &[u8]) -> Result<Self, CodecError> {
        let (mut image, additions) = Additions::decode_after_image(version, payload)?;
        let version = additions.cluster_version;
        additions.add_to(&mut image);
        let index = Index::of(&image);
        let finished = image.operations.iter().filter(|operation| !operation.is_open());
        let mut state = Self {
            applied: image.applied,
            clock: image.clock,
            cluster: image.cluster,
            version,
            last_member: image.last_member,
            remove_dead_after: image.remove_dead_after,
            finished: finished.map(|operation| (operation.changed, operation.id)).collect(),
            members: image.members.into_iter().map(|member| (member.id, member)).collect(),
            hosts: image.hosts.into_iter().map(|host| (host.id, host)).collect(),
            vms: image.vms.into_iter().map(|vm| (vm.id, vm)).collect(),
            images: image.images.into_iter().map(|image| (image.id, image)).collect(),
            tokens: image.tokens.into_iter().map(|token| (token.id, token)).collect(),
            users: image.users.into_iter().map(|user| (user.id, user)).collect(),
            operations: image.operations.into_iter().map(|entry| (entry.id, entry)).collect(),
            events: EventLog::restore(image.events, image.events_forgotten),
            requests: RequestLog::restore(image.requests),
            revoked: image.revoked.into_iter().collect(),
            last_restore: image.restore,
            disarmed: image.disarmed,
            returns: image.returns.into_iter().collect(),
            rejoined: image.returned.into_iter().collect(),
            index,
        };
        state.count_pools();
        Ok(state)
    }

    /// What disks take in pools is no part of a record.
    fn count_pools(&mut self) {
        for vm in self.vms.values().filter(|vm| vm.pools().next().is_some()) {
            let usage = ResourceUsage { pools: vm.disk_usage().pools, ..ResourceUsage::default() };
            for id in vm.hosts() {
                if let Some(host) = self.hosts.get_mut(&id) {
                    host.allocated = host.allocated.plus(&usage);
                }
            }
        }
    }

    /// Digest of everything in the state, equal on all members at the same index.
    pub fn digest(&self) -> Result<Digest, CodecError> {
        Ok(Digest::of(&self.to_plain_record()?))
    }
}

impl Additions {
    fn of(state: &State) -> Self {
        let holds = state.vms.values().filter(|vm| vm.held_memory != Beside::default());
        let held_memory = holds.map(|vm| (vm.id, vm.held_memory.0)).collect();
        let copied = state.vms.values().filter(|vm| vm.replicas != Beside::default());
        let replicas = copied.map(|vm| (vm.id, vm.replicas.0.clone())).collect();
        Self { held_memory, replicas, cluster_version: state.version }
    }

    fn decode_after_image(version: u16, payload: &[u8]) -> Result<(Image1, Self), CodecError> {
        let mut it = Self::default();
        let image;
        match version {
            ..=1 => image = codec::decode(payload, RECORD_BYTES_MAX)?,
            2 => (image, it.held_memory) = codec::decode(payload, RECORD_BYTES_MAX)?,
            3..=4 => {
                (image, it.held_memory, it.replicas) = codec::decode(payload, RECORD_BYTES_MAX)?;
            }
            5.. => {
                (image, it.held_memory, it.replicas, it.cluster_version) =
                    codec::decode(payload, RECORD_BYTES_MAX)?;
            }
        }
        Ok((image, it))
    }

    /// The oldest version of a plain record that can hold them.
    fn version(&self) -> u8 {
        match self {
            _ if self.cluster_version != Version::default() => 5,
            _ if !self.replicas.is_empty() => 4,
            _ if !self.held_memory.is_empty() => 2,
            _ => 1,
        }
    }

    fn add_to(self, image: &mut Image1) {
        let held: BTreeMap<VmId, ByteCount> = self.held_memory.into_iter().collect();
        let mut replicas: BTreeMap<VmId, ReplicaSet> = self.replicas.into_iter().collect();
        for vm in &mut image.vms {
            vm.held_memory = Beside(held.get(&vm.id).copied().unwrap_or_default());
            vm.replicas = Beside(replicas.remove(&vm.id).unwrap_or_default());
        }
    }
}

impl Encode for Additions {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        let Self { held_memory, replicas, cluster_version } = self;
        match self.version() {
            ..=1 => Ok(()),
            2 => held_memory.encode(encoder),
            3..=4 => (held_memory, replicas).encode(encoder),
            5.. => (held_memory, replicas, cluster_version).encode(encoder),
        }
    }
}

/// Counts what is written, and pauses after each piece.
struct Counted<W> {
    inner: W,
    len: usize,
    pause: fn(),
}

impl<W: Write> Write for Counted<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.len += written;
        (self.pause)();
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

fn torn(error: io::Error) -> CodecError {
    CodecError::Malformed { type_name: "compressed snapshot", detail: error.to_string() }
}

/// Encodes as the [`Image1`] of a state, without making one: a state may take half the memory that a
/// member should.
struct Content<'a>(&'a State);

impl Encode for Content<'_> {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        let state = self.0;
        state.applied.encode(encoder)?;
        state.clock.encode(encoder)?;
        state.cluster.encode(encoder)?;
        sequence(encoder, state.members.len(), state.members.values())?;
        state.last_member.encode(encoder)?;
        state.remove_dead_after.encode(encoder)?;
        sequence(encoder, state.hosts.len(), state.hosts.values())?;
        sequence(encoder, state.vms.len(), state.vms.values())?;
        sequence(encoder, state.images.len(), state.images.values())?;
        sequence(encoder, state.tokens.len(), state.tokens.values())?;
        sequence(encoder, state.users.len(), state.users.values())?;
        sequence(encoder, state.operations.len(), state.operations.values())?;
        sequence(encoder, state.events.len(), state.events.iter())?;
        state.events.evicted_up_to().encode(encoder)?;
        sequence(encoder, state.requests.len(), state.requests.iter())?;
        sequence(encoder, state.revoked.len(), state.revoked.iter())?;
        state.last_restore.encode(encoder)?;
        state.disarmed.encode(encoder)?;
        sequence(encoder, state.returns.len(), state.returns.iter())?;
        sequence(encoder, state.rejoined.len(), state.rejoined.iter())
    }
}

/// Encodes items as a `Vec` of them would be.
fn sequence<E: Encoder, T: Encode>(
    encoder: &mut E,
    len: usize,
    items: impl Iterator<Item = T>,
) -> Result<(), EncodeError> {
    (len as u64).encode(encoder)?;
    for item in items {
        item.encode(encoder)?;
    }
    Ok(())
}

impl Index {
    fn of(image: &Image1) -> Self {
        let mut index = Self::default();
        for vm in &image.vms {
            index.insert_vm(vm);
            match vm.host {
                Some(host) => {
                    index.vms_by_host.entry(host).or_default().insert(vm.id);
                }
                None if vm.target != TargetState::Absent => {
                    index.unplaced.insert(vm.id);
                }
                None => {}
            }
            if let Some(migration) = &vm.migration {
                index.vms_by_host.entry(migration.peer).or_default().insert(vm.id);
            }
            for replica in vm.replicas.0.iter() {
                index.vms_by_replica.entry(replica.host).or_default().insert(vm.id);
            }
        }
        for host in &image.hosts {
            index.hosts_by_name.insert(host.name.clone(), host.id);
        }
        for entry in &image.images {
            index.images_by_name.insert(entry.name.clone(), entry.id);
        }
        for operation in image.operations.iter().filter(|operation| operation.is_open()) {
            index.insert_open(operation.id, operation.subject);
        }
        index
    }

    pub(crate) fn insert_open(&mut self, id: OperationId, subject: OperationSubject) {
        self.open.insert(id);
        if let OperationSubject::Vm(vm) = subject {
            self.open_by_vm.insert(vm, id);
        }
    }
}

impl<T> Encode for Beside<T> {
    fn encode<E: Encoder>(&self, _: &mut E) -> Result<(), EncodeError> {
        Ok(())
    }
}

impl<C, T: Default> Decode<C> for Beside<T> {
    fn decode<D: Decoder<Context = C>>(_: &mut D) -> Result<Self, DecodeError> {
        Ok(Self::default())
    }
}

impl<'de, C, T: Default> BorrowDecode<'de, C> for Beside<T> {
    fn borrow_decode<D: BorrowDecoder<'de, Context = C>>(_: &mut D) -> Result<Self, DecodeError> {
        Ok(Self::default())
    }
}
