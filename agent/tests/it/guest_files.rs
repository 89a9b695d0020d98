//! Reads disks that the file systems' own tools have made, through the sandboxed worker.

use std::fs::{self, File};
use std::io::{self, Read, Seek};
use std::process::Command;

use novacron_guest_files::{FileError, FileOutput};
use novacron_protocol::backup::files::{FileAction, FileListing, FileQuery, FileReply};
use tempfile::TempDir;

/// A directory with the raw disk `disk` and the file `data`, which spans several blocks.
struct TestDisk(TempDir);

impl TestDisk {
    fn build(script: &str) -> Self {
        let disk = Self(tempfile::tempdir().unwrap());
        disk.shell(&format!("seq 30000 >data\n{script}"));
        disk
    }

    fn shell(&self, script: &str) -> String {
        let script = format!("PATH=$PATH:/usr/sbin\n{script}");
        let output = Command::new("sh").args(["-ec", &script]).current_dir(&self.0).output();
        let output = output.unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    fn file(&self, name: &str) -> Vec<u8> {
        fs::read(self.0.path().join(name)).unwrap()
    }

    fn open(&self) -> File {
        File::open(self.0.path().join("disk")).unwrap()
    }

    fn read(&self, path: &str) -> Result<Vec<u8>, FileError> {
        query(self.open(), path, FileAction::Read).map(|(_, content)| content)
    }

    fn page(&self, path: &str, offset: u32) -> FileListing {
        match query(self.open(), path, FileAction::List { offset }).unwrap().0 {
            FileReply::Listing(listing) => listing,
            other => panic!("{other:?}"),
        }
    }

    fn list(&self, path: &str) -> Vec<String> {
        let items = self.page(path, 0).items.into_iter();
        items.map(|it| format!("{} {} {}", it.name, it.kind, it.detail).trim().to_owned()).collect()
    }

    /// Extracts a directory with `tar` into `out`.
    fn extract(&self, path: &str) {
        fs::write(self.0.path().join("out.tar"), self.read(path).unwrap()).unwrap();
        self.shell("mkdir out; tar xpf out.tar -C out");
    }
}

fn query(
    disk: impl Read + Seek,
    path: &str,
    action: FileAction,
) -> Result<(FileReply, Vec<u8>), FileError> {
    let mut worker = Command::new(env!("CARGO_BIN_EXE_novacron-agent"));
    worker.arg("read-guest-files");
    let (mut reply, mut content) = (None, Vec::new());
    novacron_guest_files::query(worker, disk, FileQuery { path: path.into(), action }, |output| {
        match output {
            FileOutput::Reply(received) => reply = Some(received),
            FileOutput::Content(bytes) => content.extend(bytes),
        }
        true
    })?;
    Ok((reply.unwrap(), content))
}

#[test]
fn ext4_directory_is_archived_with_links_modes_and_unusual_names() {
    let disk = TestDisk::build(
        r#"mkdir -p in/etc/empty; cd in/etc
        cp ../../data .; chmod 640 data; touch -d @1700000000 data
        echo a >"$(printf 'caf\351')"; echo b >"$(printf %0200d 1)"; truncate -s 99k sparse
        ln -s /a//b/./c link; ln -s "$(printf %0200d 2)" long-link; mkfifo pipe; cd ../..
        truncate -s 8M disk; printf 'disk1: size=1M\ndisk15: size=4M' | sfdisk -X gpt --no-tell-kernel disk
        mke2fs -t ext4 -d in -E offset=2097152 disk 4M; rm in/etc/pipe"#,
    );
    assert_eq!(disk.list("/"), ["part1 unreadable no known file system", "part15 volume ext2/3/4"]);
    disk.extract("part15/etc");
    disk.shell("diff -r --no-dereference in/etc out/etc; grep etc/pipe out/NOT-RESTORED.txt");
    assert_eq!(disk.shell("stat -c '%a %Y' out/etc/data"), "640 1700000000\n");
    assert_eq!(disk.read("part15/etc/caf\u{fffd}").unwrap(), b"a\n");
    assert_eq!(disk.read("part15/../x"), Err(FileError::NotFound("..".to_owned())));
    let error = disk.read("part15/etc/link").unwrap_err();
    assert_eq!(error.to_string(), "link is a symbolic link to /a//b/./c");
}

#[test]
fn preallocated_ext4_blocks_read_as_zeros() {
    let disk = TestDisk::build(
        "mkdir in; truncate -s 64k in/db; cat data >>in/db
        yes old | head -c 4M >disk; mke2fs -t ext4 -b 4096 -E nodiscard -d in disk
        debugfs -wR 'fallocate db 0 15' disk; debugfs -R 'extents db' disk | grep Uninit",
    );
    assert!(disk.read("whole/db").unwrap() == disk.file("in/db"));
}

#[test]
fn large_directory_is_listed_in_pages() {
    let disk =
        TestDisk::build("mkdir -p in/d; (cd in/d; touch $(seq 100 300)); mke2fs -d in disk 4M");
    let (first, last) = (disk.page("whole/d", 0), disk.page("whole/d", 200));
    assert_eq!((first.items.len(), first.total), (200, 201));
    assert_eq!((last.items[0].name.as_str(), last.items.len()), ("300", 1));
}

#[test]
fn fat_is_read_from_a_logical_partition() {
    let disk = TestDisk::build(
        r"truncate -s 8M disk; printf '2048,,E\n4096,4096,c' | sfdisk --no-tell-kernel disk
        mformat -i disk@@2M -T 4096; mmd -i disk@@2M ::EFI
        touch -d @1700000000 data; TZ=UTC mcopy -mi disk@@2M data '::EFI/Long name.txt'",
    );
    assert_eq!(disk.list(""), ["part5 volume FAT"]);
    assert_eq!(disk.page("part5/EFI", 0).items[0].modified_s, Some(1_700_000_000));
    assert!(disk.read("part5/EFI/Long name.txt").unwrap() == disk.file("data"));
}

#[test]
fn ntfs_file_has_zeros_after_its_valid_data() {
    let disk = TestDisk::build(
        "yes old | head -c 4M >disk; mkntfs -FQ disk; ntfscp disk data db
        ntfsfallocate -l 409600 disk db; truncate -s 409600 data
        echo small >small; ntfscp disk small small",
    );
    assert_eq!(disk.list("whole"), ["db file", "small file"]);
    assert!(disk.read("whole/db").unwrap() == disk.file("data"));
    assert_eq!(disk.read("whole/small").unwrap(), b"small\n");
}

#[test]
fn compressed_ntfs_file_is_refused() {
    let disk = TestDisk::build("truncate -s 4M disk; mkntfs -FQC disk; ntfscp disk data data");
    assert!(disk.read("whole/data").unwrap_err().to_string().contains("compressed"));
}

#[test]
fn xfs_volume_is_archived() {
    let disk = TestDisk::build(
        r"printf 'none\n0 0\nd--755 0 0\netc d--755 0 0\n' >proto
        printf 'data -u-750 7 7 data\nlink l--777 0 0 data\n$\n$\n' >>proto
        truncate -s 300M disk; mkfs.xfs -p proto disk",
    );
    assert_eq!(disk.list("whole/etc"), ["data file", "link symlink data"]);
    disk.extract("whole");
    assert_eq!(disk.shell("cmp data out/whole/etc/link; stat -c %a out/whole/etc/data"), "750\n");
}

#[test]
fn disk_error_is_not_mistaken_for_an_unknown_file_system() {
    struct Failing;
    impl Read for Failing {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(io::Error::other("a pack is missing"))
        }
    }
    impl Seek for Failing {
        fn seek(&mut self, _: io::SeekFrom) -> io::Result<u64> {
            Ok(1 << 20)
        }
    }
    let result = query(Failing, "", FileAction::List { offset: 0 });
    assert_eq!(result, Err(FileError::Disk("a pack is missing".to_owned())));
}

#[test]
fn file_beyond_the_end_of_the_disk_is_an_error() {
    let disk = TestDisk::build(
        "mkdir in; cp data in; mke2fs -t ext4 -b 4096 -d in disk 4M
        truncate -s $((4096 * $(debugfs -R 'bmap data 40' disk))) disk",
    );
    assert!(disk.read("whole/data").unwrap_err().to_string().contains("beyond the end"));
}

mod integrations {
    use super::TestDisk;

    /// Needs root, for a loop device.
    #[test]
    fn lvm_volume_with_two_segments_is_read() {
        let disk = TestDisk::build(
            r#"mkdir in; seq 700000 >in/data; mke2fs -t ext4 -d in fs 8M; truncate -s 16M disk
            loop=$(losetup -f --show disk); trap "losetup -d $loop" EXIT
            options="--devices $loop --driverloaded n -An"
            vgcreate $options my-vg $loop; lvcreate $options -an -Zn -l1 -n root my-vg $loop:2
            lvextend $options -l+1 my-vg/root $loop:0
            dd if=fs of=disk bs=1M count=4 seek=9 conv=notrunc
            dd if=fs of=disk bs=1M skip=4 seek=1 conv=notrunc"#,
        );
        assert_eq!(disk.list(""), ["my--vg-root volume ext2/3/4"]);
        assert!(disk.read("my--vg-root/data").unwrap() == disk.file("in/data"));
    }
}
