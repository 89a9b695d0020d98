//! The host image's choice of a disk, on files with real partition tables and file systems.

use std::path::Path;
use std::process::Command;

const DISKS: &str = r#"
    disk() { truncate --size="$2" "$1"; }
    installation() {
        disk "$1" 40G
        printf 'label: gpt\nsize=64M, name=%s\nname=%s\n' "$2" "$3" | sfdisk --quiet "$1"
        mformat -i "$1@@1M" -T 131072 -F ::
        mmd -i "$1@@1M" ::/EFI ::/EFI/BOOT
        echo loader | mcopy -i "$1@@1M" - "::/EFI/BOOT/$4"
    }
    disk tiny 8G; disk blank 30G; disk large 90G
    disk ext4 25G; mkfs.ext4 -q -O ^has_journal ext4
    disk windows 26G; echo 'type=7' | sfdisk --quiet windows
    disk head 25G; echo data | dd of=head bs=1k seek=900 conv=notrunc status=none
    disk tail 25G; echo data >>tail
    installation installed novacron-esp novacron-data BOOTX64.EFI
    installation twin novacron-esp novacron-data BOOTX64.EFI
    installation damaged novacron-esp novacron-data other
    installation unfinished novacron-esp novacron-data unfinished.efi
    installation stick novacron-installer spare BOOTX64.EFI
"#;

/// Returns the output of a Bash script, and whether it has succeeded.
fn run(dir: &Path, script: &str) -> (String, bool) {
    let script = format!("PATH=$PATH:/usr/sbin; exec 2>&1; {script}");
    let output =
        Command::new("bash").args(["-ec", &script]).current_dir(dir).output().expect("bash runs");
    (String::from_utf8_lossy(&output.stdout).into_owned(), output.status.success())
}

#[test]
fn installer_erases_data_only_when_told_to_and_never_its_own_work_by_accident() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let made = run(dir.path(), DISKS);
    assert!(made.1, "{}", made.0);
    let script = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../packaging/host-image/mkosi.extra/usr/lib/novacron/choose-disk"
    );
    for (arguments, expected) in [
        ("large ext4 tiny blank", Ok("install blank")),
        ("--disk large large blank", Ok("install large")),
        ("--overwrite ext4 large", Ok("install large")),
        ("--overwrite stick windows", Ok("install windows")),
        ("--overwrite --disk ext4 ext4 windows blank", Ok("install ext4")),
        ("unfinished blank", Ok("install unfinished")),
        ("--overwrite installed", Ok("boot installed")),
        ("--overwrite --disk blank installed blank", Ok("boot installed")),
        ("--overwrite damaged", Ok("boot damaged")),
        ("--reinstall installed blank", Ok("install installed")),
        ("ext4 windows head tail", Err("no empty disk")),
        ("--reinstall windows", Err("no empty disk")),
        ("--disk ext4 ext4 blank", Err("no empty disk")),
        ("--overwrite ext4 windows", Err("Several disks hold data")),
        ("--overwrite tiny stick", Err("no internal disk")),
        ("--overwrite --disk absent blank", Err("named absent")),
        ("--reinstall installed twin", Err("several disks")),
        ("", Err("no internal disk")),
    ] {
        let (output, is_ok) = run(dir.path(), &format!("{script} {arguments}"));
        match expected {
            Ok(line) => assert_eq!((output.trim(), is_ok), (line, true), "{arguments}"),
            Err(cause) => assert!(!is_ok && output.contains(cause), "{arguments}: {output}"),
        }
    }
}
