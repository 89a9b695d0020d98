//! Linear LVM2 volumes that lie on one physical volume.

use std::cell::RefCell;
use std::io;

use embedded_io::{ErrorType, Read, Seek, SeekFrom};
use lamlvm::{Lvm2, OpenLvError};

use crate::node::unreadable;
use crate::region::Region;

type NamedVolume = (String, io::Result<Region>);

/// Returns the logical volumes with their names in `/dev/mapper`, or `None` if `physical` does not
/// belong to LVM.
pub(super) fn volumes(physical: &Region) -> io::Result<Option<Vec<NamedVolume>>> {
    let group = match Lvm2::open(physical.clone()) {
        Err(lamlvm::Error::WrongMagic | lamlvm::Error::UnexpectedEof) => return Ok(None),
        other => other.map_err(|error| unreadable(format!("cannot read LVM metadata: {error}")))?,
    };
    let volumes = group.lvs().map(|volume| {
        let name = [group.vg_name(), volume.name()].map(|part| part.replace('-', "--")).join("-");
        (name, open(&group, volume.name(), physical.clone()))
    });
    Ok(Some(volumes.collect()))
}

fn open(group: &Lvm2, name: &str, physical: Region) -> io::Result<Region> {
    let reader = group.open_lv_owned_by_name(name, physical).map_err(volume_error)?;
    let reader = reader.ok_or(io::ErrorKind::NotFound)?;
    let (size_bytes, reader) = (reader.len(), RefCell::new(reader));
    Ok(Region::new(size_bytes, move |offset, buffer| {
        let mut reader = reader.borrow_mut();
        reader.seek(SeekFrom::Start(offset)).map_err(volume_error)?;
        reader.read_exact(buffer).map_err(unreadable)
    }))
}

fn volume_error(error: OpenLvError<io::Error>) -> io::Error {
    match error {
        OpenLvError::Pv(error) => error,
        OpenLvError::Unsupported(reason) => unreadable(format!("unsupported LVM volume: {reason}")),
        _ => unreadable("the LVM volume is damaged"),
    }
}

impl ErrorType for Region {
    type Error = io::Error;
}

impl Read for Region {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        io::Read::read(self, buffer)
    }
}

impl Seek for Region {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        io::Seek::seek(self, to.into())
    }
}
