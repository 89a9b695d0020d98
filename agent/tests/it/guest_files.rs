//! Reads disks that the file systems' own tools have made, in the worker's VM.

use std::cell::RefCell;
use std::fs;
use std::process::Command;

use novacron_guest_files::{FileError, FileOutput, FileReader, ReaderDisk, WorkerConnection};
use novacron_protocol::backup::files::{FileAction, FileListing, FileQuery, FileReply};
use tempfile::TempDir;

/// A directory with the raw disk `disk` and the file `data`, which spans several blocks.
struct TestDisk(TempDir, RefCell<Option<FileReader>>);

impl TestDisk {
    fn build(script: &str) -> Self {
        let disk = Self(tempfile::tempdir().unwrap(), RefCell::default());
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

    fn start_reader(&self) -> FileReader {
        let appliance =
            self.shell(concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/scripts/lab/appliance.sh"));
        let mut worker = Command::new(env!("CARGO_BIN_EXE_novacron-agent"));
        worker.arg("read-guest-files").env("LIBGUESTFS_PATH", appliance.trim());
        let uri = self.0.path().join("disk").display().to_string();
        WorkerConnection::spawn(worker).unwrap().open(ReaderDisk { uri, uses_kvm: false }).unwrap()
    }

    fn query(&self, path: &str, action: FileAction) -> Result<(FileReply, Vec<u8>), FileError> {
        let mut reader =
            self.1.take().filter(FileReader::is_usable).unwrap_or_else(|| self.start_reader());
        let (mut reply, mut content) = (None, Vec::new());
        let result = reader.query(&FileQuery { path: path.into(), action }, |output| {
            match output {
                FileOutput::Reply(received) => reply = Some(received),
                FileOutput::Content(bytes) => content.extend(bytes),
            }
            true
        });
        self.1.replace(Some(reader));
        result.map(|()| (reply.unwrap(), content))
    }

    fn read(&self, path: &str) -> Result<Vec<u8>, FileError> {
        self.query(path, FileAction::Read).map(|(_, content)| content)
    }

    fn page(&self, path: &str, offset: u32) -> FileListing {
        match self.query(path, FileAction::List { offset }).unwrap().0 {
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
        self.shell("rm -rf out; mkdir out; tar xpf out.tar -C out");
    }
}

/// A script that makes the file system `fs` in its own directory, and a check of that volume.
type VolumeCase = (&'static str, fn(&TestDisk, &str));

const EXT4_NAMES_AND_MODES: VolumeCase = (
    r#"mkdir -p in/etc/empty; cd in/etc
    cp ../../data .; chmod 640 data; touch -d @1700000000 data
    echo a >"$(printf 'caf\351')"; echo b >"$(printf %0200d 1)"; truncate -s 99k sparse
    ln -s /a//b/./c link; ln -s "$(printf %0200d 2)" long-link; mkfifo pipe; cd ../..
    mke2fs -t ext4 -d in fs 4M; rm in/etc/pipe"#,
    |disk, part| {
        disk.extract(&format!("{part}/etc"));
        disk.shell(&format!(
            "diff -r --no-dereference {part}/in/etc out/etc; grep etc/pipe out/NOT-RESTORED.txt"
        ));
        assert_eq!(disk.shell("stat -c '%a %Y' out/etc/data"), "640 1700000000\n");
        assert_eq!(disk.read(&format!("{part}/etc/caf\u{fffd}")).unwrap(), b"a\n");
        assert_eq!(disk.read(&format!("{part}/../x")), Err(FileError::NotFound("..".to_owned())));
        let error = disk.read(&format!("{part}/etc/link")).unwrap_err();
        assert_eq!(error.to_string(), "link is a symbolic link to /a//b/./c");
    },
);

const LARGE_DIRECTORY: VolumeCase =
    ("mkdir -p in/d; (cd in/d; touch $(seq 100 300)); mke2fs -d in fs 4M", |disk, part| {
        let [first, last] = [0, 200].map(|offset| disk.page(&format!("{part}/d"), offset));
        assert_eq!((first.items.len(), first.total), (200, 201));
        assert_eq!((last.items[0].name.as_str(), last.items.len()), ("300", 1));
    });

const EXT4_PREALLOCATED: VolumeCase = (
    "mkdir in; truncate -s 64k in/data; cat data >>in/data; cp in/data .
    yes old | head -c 4M >fs; mke2fs -t ext4 -b 4096 -E nodiscard -d in fs
    debugfs -wR 'fallocate data 0 15' fs; debugfs -R 'extents data' fs | grep Uninit",
    data_is_equal,
);

const EXT4_WITH_JOURNAL_TO_REPLAY: VolumeCase = (
    r#"mkdir in; cp data in; mke2fs -t ext4 -O ^64bit,^metadata_csum -b 4096 -d in fs 16M
    yes new | head -c 4096 >block; dd if=block of=data conv=notrunc
    printf 'jo\njw -b %s block\njc\n' "$(debugfs -R 'bmap data 0' fs)" | debugfs -wf - fs"#,
    data_is_equal,
);

const NTFS_BEYOND_VALID_DATA: VolumeCase = (
    "yes old | head -c 4M >fs; mkntfs -FQ fs; ntfscp fs data data
    ntfsfallocate -l 409600 fs data; truncate -s 409600 data",
    data_is_equal,
);

/// The file has so many extents that they need an attribute list.
const NTFS_FRAGMENTED: VolumeCase = (
    "truncate -s 16M fs; mkntfs -FQ -c 4096 fs; touch empty; ntfscp fs empty data
    for at in $(seq 0 8192 1600000); do ntfsfallocate -o $at -l 4096 fs data; done >/dev/null 2>&1
    seq 250000 >data; ntfscp fs data data; ntfsinfo -F data fs | grep ATTRIBUTE_LIST",
    data_is_equal,
);

const NTFS_COMPRESSED: VolumeCase =
    ("truncate -s 4M fs; mkntfs -FQC fs; ntfscp fs data data", data_is_equal);

const BTRFS: VolumeCase =
    ("mkdir in; cp data in; truncate -s 128M fs; mkfs.btrfs --rootdir in fs", data_is_equal);

const XFS: VolumeCase = (
    r"printf 'none\n0 0\nd--755 0 0\netc d--755 0 0\n' >proto
    printf 'data -u-750 7 7 data\nlink l--777 0 0 data\n$\n$\n' >>proto
    truncate -s 300M fs; mkfs.xfs -p proto fs",
    |disk, part| {
        assert_eq!(disk.list(&format!("{part}/etc")), ["data file", "link symlink data"]);
        disk.extract(part);
        disk.shell(
            "cmp data out/*/etc/link; tar tvf out.tar --numeric-owner | grep 'rwsr-x--- 7/7'",
        );
    },
);

const FAT: VolumeCase = (
    "truncate -s 2M fs; mformat -i fs -T 4096; mmd -i fs ::EFI
    touch -d @1700000000 data; TZ=UTC mcopy -mi fs data '::EFI/Long name.txt'",
    |disk, part| {
        assert_eq!(disk.page(&format!("{part}/EFI"), 0).items[0].modified_s, Some(1_700_000_000));
        assert!(disk.read(&format!("{part}/EFI/Long name.txt")).unwrap() == disk.file("data"));
    },
);

const UNKNOWN: VolumeCase = ("yes | head -c 1M >fs", |disk, part| {
    assert_eq!(disk.read(part).unwrap_err().to_string(), "no known file system");
});

const TRUNCATED: VolumeCase =
    ("mkdir in; cp data in; mke2fs -t ext4 -d in fs 4M; truncate -s 2M fs", is_damaged);

/// Linux skips the damaged block, and lists the directory's other entries without an error.
const DAMAGED_DIRECTORY: VolumeCase = (
    "mkdir -p in/data; (cd in/data; touch $(seq 1000 1200)); mke2fs -t ext4 -b 1024 -O ^dir_index -d in fs 4M
    debugfs -wR 'zap_block -f data -o 8 -l 1 -p 65 1' fs",
    is_damaged,
);

fn data_is_equal(disk: &TestDisk, part: &str) {
    let path = format!("{part}/data");
    assert!(disk.read(&path).unwrap() == disk.file(&path), "{path} differs");
}

fn is_damaged(disk: &TestDisk, part: &str) {
    let error = disk.read(&format!("{part}/data")).map(drop).unwrap_err();
    assert!(error.to_string().contains("is damaged"), "{error}");
}

/// The cases are the logical partitions of one disk, because each disk costs a boot.
#[test]
fn file_systems_read_as_in_linux_or_fail() {
    let cases = [
        EXT4_NAMES_AND_MODES,
        LARGE_DIRECTORY,
        EXT4_PREALLOCATED,
        EXT4_WITH_JOURNAL_TO_REPLAY,
        NTFS_BEYOND_VALID_DATA,
        NTFS_FRAGMENTED,
        NTFS_COMPRESSED,
        BTRFS,
        XFS,
        FAT,
        UNKNOWN,
        TRUNCATED,
        DAMAGED_DIRECTORY,
    ];
    let disk = TestDisk::build("truncate -s 8G disk; echo 1M,,E >table");
    for (number, (script, _)) in (5..).zip(cases) {
        let start_mib = number * 400;
        disk.shell(&format!(
            "mkdir part{number}; cd part{number}; cp ../data .; {script}
            echo {start_mib}M,$(($(wc -c <fs) / 512)) >>../table
            dd if=fs of=../disk bs=1M seek={start_mib} conv=notrunc,sparse"
        ));
    }
    let modified = disk.shell("sfdisk -q --no-tell-kernel disk <table; stat -c %y disk");
    assert_eq!(disk.list("/").len(), cases.len());
    for (number, (_, check)) in (5..).zip(cases) {
        check(&disk, &format!("part{number}"));
    }
    assert_eq!(disk.shell("stat -c %y disk"), modified);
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
        assert_eq!(disk.list(""), ["my--vg-root volume ext4"]);
        assert!(disk.read("my--vg-root/data").unwrap() == disk.file("in/data"));
    }
}
