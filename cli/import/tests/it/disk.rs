//! Disk formats, wrappers and bad input.

use novacron_import::disk::{self, TargetFormat};

use crate::fixture::Folder;

#[test]
fn every_format_and_wrapper_yields_the_original_content() {
    // Each line is a shell command that packs `disk.raw` as `in`.
    for script in include_str!("../formats.txt").lines() {
        let folder = Folder::new();
        folder.sh(script);
        let workspace = folder.workspace();
        let disk = disk::load(&workspace, &folder.path("in"), TargetFormat::Qcow2).expect(script);
        folder.sh(&format!("qemu-img compare -F qcow2 disk.raw {} # {script}", disk.display()));
        drop(workspace);
        folder.assert_no_leftovers();
        assert!(folder.path("in").exists());
    }
}

#[test]
fn bad_input_is_refused_and_leaves_no_files() {
    let flat = "qemu-img convert -O vmdk -o subformat=monolithicFlat disk.raw a.vmdk; mv a.vmdk in";
    let cut = |format| format!("qemu-img convert -O {format} disk.raw in; truncate -s -4096 in");
    let cases: &[(&str, &str)] = &[
        ("echo '<html>Not found</html>' >in", "is not a disk"),
        ("echo notes >README; tar cf in README", "is not a disk"),
        ("cp disk.raw b.raw; tar cf in disk.raw b.raw", "several disks"),
        (&cut("vmdk"), "truncated"),
        (&cut("vdi"), "truncated"),
        (&cut("vpc"), "truncated"),
        (&format!("{flat}; truncate -s -512 a-flat.vmdk"), "truncated"),
        ("tar cf in disk.raw; truncate -s 9000 in", "truncated"),
        ("gzip <disk.raw >in; truncate -s -20 in", "cannot be unpacked"),
        ("xz <disk.raw >in; truncate -s -40 in", "cannot be unpacked"),
        ("zstd <disk.raw >in; truncate -s -8 in", "cannot be unpacked"),
        ("bzip2 <disk.raw >in; truncate -s -8 in", "cannot be unpacked"),
        ("gzip <disk.raw | gzip | gzip | gzip | gzip >in", "nested archives"),
        ("mkdir sub; cd sub; tar cPf ../in ../disk.raw", "outside its folder"),
        ("tar cPf in $PWD/disk.raw", "outside its folder"),
        ("mkdir sub; cd sub; zip -q a.zip ../disk.raw; mv a.zip ../in", "outside its folder"),
        ("ln -s disk.raw link; tar cf in link", "not a regular file"),
        (&format!("{flat}; sed -i s,a-flat,../a-flat, in"), "outside its folder"),
        (&format!("{flat}; sed -i s,a-flat.vmdk,disk.raw, in"), "unsupported extent"),
        ("qemu-img create -f vmdk a 1M; qemu-img create -f vmdk -F vmdk -b a in", "parent disk"),
        ("truncate -s 2T big; tar cSf in big", "larger than the limit"),
    ];
    for (script, cause) in cases {
        let folder = Folder::new();
        folder.sh(script);
        let result = disk::load(&folder.workspace(), &folder.path("in"), TargetFormat::RawOrQcow2);
        let error = result.expect_err(script).to_string();
        assert!(error.contains(cause), "{script}: {error}");
        folder.assert_no_leftovers();
    }
}
