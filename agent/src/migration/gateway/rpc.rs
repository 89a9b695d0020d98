//! The messages of libvirt's remote protocol that a migration needs.
//!
//! The protocol is stable across libvirt versions. `src/rpc/virnetprotocol.x` defines the header and
//! `src/remote/remote_protocol.x` the calls, both in XDR (RFC 4506).

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt as _};
use xdr_codec::{Pack, Unpack};

const REMOTE_PROGRAM: u32 = 0x2000_8086;
const KEEPALIVE_PROGRAM: u32 = 0x6b65_6570;
/// libvirt's limit for one string, which is twenty times the XML of the largest VM.
const MESSAGE_BYTES_MAX: usize = 4 << 20;
const PARAMETERS_MAX: u32 = 64;

pub(super) const OPEN: u32 = 1;
pub(super) const SUPPORTS_FEATURE: u32 = 60;
pub(super) const PREPARE: u32 = 303;
pub(super) const FINISH: u32 = 306;
/// Close, list the authentication methods, authenticate with polkit, and register and unregister for
/// the end of the connection.
pub(super) const WITHOUT_ARGUMENTS: [u32; 5] = [2, 66, 70, 360, 361];

/// Values of `virNetMessageType` and `virNetMessageStatus`.
const CALL: u32 = 0;
const REPLY: u32 = 1;
const OK: u32 = 0;
const ERROR: u32 = 1;
/// Values of `virTypedParameterType`.
const INT: u32 = 1;
const STRING: u32 = 7;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Message {
    /// Program, version, procedure, type, serial and status.
    header: [u32; 6],
    pub(super) payload: Vec<u8>,
}

impl Message {
    /// Reads the next message. Returns `None` at the end of the stream.
    pub(crate) async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Self>> {
        let len = match stream.read_u32().await {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            len => len? as usize,
        };
        let mut header = [0; 6];
        let payload_len =
            len.checked_sub(4 + size_of_val(&header)).filter(|it| *it <= MESSAGE_BYTES_MAX);
        let mut payload = vec![0; payload_len.ok_or_else(|| malformed("its length"))?];
        for field in &mut header {
            *field = stream.read_u32().await?;
        }
        stream.read_exact(&mut payload).await?;
        Ok(Some(Self { header, payload }))
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        put(&mut bytes, &(4 + size_of_val(&self.header) + self.payload.len()));
        self.header.iter().for_each(|field| put(&mut bytes, field));
        bytes.extend(&self.payload);
        bytes
    }

    pub(super) fn is_keepalive(&self) -> bool {
        self.header[0] == KEEPALIVE_PROGRAM && self.payload.is_empty()
    }

    /// Returns the procedure, if this is an ordinary call to the main program.
    pub(super) fn call(&self) -> Option<u32> {
        let [program, _, procedure, kind, _, status] = self.header;
        ([program, kind, status] == [REMOTE_PROGRAM, CALL, OK]).then_some(procedure)
    }

    /// Whether this is the successful reply to a migration's Prepare call.
    pub(crate) fn is_prepared(&self) -> bool {
        let [program, _, procedure, kind, _, status] = self.header;
        [program, procedure, kind, status] == [REMOTE_PROGRAM, PREPARE, REPLY, OK]
    }

    /// Returns the reply that makes this call fail with `reason`.
    pub(super) fn refusal(&self, reason: &str) -> Self {
        let [program, version, procedure, _, serial, _] = self.header;
        // A `remote_error`: `VIR_ERR_OPERATION_DENIED` from `VIR_FROM_RPC` at the level `VIR_ERR_ERROR`,
        // whose other fields are absent or 0.
        let mut payload = Vec::new();
        [29_u32, 7].iter().for_each(|field| put(&mut payload, field));
        put(&mut payload, &true);
        put(&mut payload, reason);
        [2_u32, 0, 0, 0, 0, 0, 0, 0].iter().for_each(|field| put(&mut payload, field));
        Self { header: [program, version, procedure, REPLY, serial, ERROR], payload }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Parameter {
    Int(i32),
    Text(String),
}

/// The arguments of a Prepare or Finish call.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct MigrationArguments {
    /// Named as `VIR_MIGRATE_PARAM_*` in libvirt-domain.h. A name may repeat.
    pub(super) parameters: Vec<(String, Parameter)>,
    pub(super) cookie: String,
    pub(super) flags: u32,
    /// Whether the source has given up. Only Finish has this argument.
    pub(super) is_cancelled: Option<bool>,
}

impl MigrationArguments {
    pub(super) fn decode(mut bytes: &[u8]) -> io::Result<Self> {
        let (bytes, mut parameters) = (&mut bytes, Vec::new());
        let count = Some(get::<u32>(bytes)?).filter(|it| *it <= PARAMETERS_MAX);
        for _ in 0..count.ok_or_else(|| malformed("too many parameters"))? {
            let name = get_text(bytes)?;
            let value = match get(bytes)? {
                INT => Parameter::Int(get(bytes)?),
                STRING => Parameter::Text(get_text(bytes)?),
                _ => return Err(malformed("a parameter's type")),
            };
            parameters.push((name, value));
        }
        let (cookie, flags) = (get_text(bytes)?.trim_end_matches('\0').to_owned(), get(bytes)?);
        let is_cancelled = (!bytes.is_empty()).then(|| get::<i32>(bytes)).transpose()?;
        Ok(Self { parameters, cookie, flags, is_cancelled: is_cancelled.map(|it| it != 0) })
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        put(&mut bytes, &self.parameters.len());
        for (name, value) in &self.parameters {
            put(&mut bytes, name.as_str());
            put(&mut bytes, if matches!(value, Parameter::Int(_)) { &INT } else { &STRING });
            match value {
                Parameter::Int(value) => put(&mut bytes, value),
                Parameter::Text(value) => put(&mut bytes, value.as_str()),
            }
        }
        // A cookie is a C string with its terminator, or empty.
        let end = if self.cookie.is_empty() { "" } else { "\0" };
        put(&mut bytes, format!("{}{end}", self.cookie).as_str());
        put(&mut bytes, &self.flags);
        if let Some(is_cancelled) = self.is_cancelled {
            put(&mut bytes, &is_cancelled);
        }
        bytes
    }

    pub(super) fn parameter(&self, name: &str) -> Option<&Parameter> {
        self.parameters.iter().find(|it| it.0 == name).map(|it| &it.1)
    }
}

/// Encodes the arguments that open `uri` for reading and writing.
pub(super) fn open_arguments(uri: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    put(&mut bytes, &true);
    put(&mut bytes, uri);
    put(&mut bytes, &0_u32);
    bytes
}

fn put(bytes: &mut Vec<u8>, value: &(impl Pack<Vec<u8>> + ?Sized)) {
    value.pack(bytes).expect("a vector accepts all writes");
}

fn get<'a, T: Unpack<&'a [u8]>>(bytes: &mut &'a [u8]) -> io::Result<T> {
    xdr_codec::unpack(bytes).map_err(malformed)
}

fn get_text(bytes: &mut &[u8]) -> io::Result<String> {
    let len_max = Some(bytes.len());
    Ok(xdr_codec::unpack_string(bytes, len_max).map_err(malformed)?.0)
}

fn malformed(cause: impl std::fmt::Display) -> io::Error {
    io::Error::other(format!("malformed libvirt message: {cause}"))
}
