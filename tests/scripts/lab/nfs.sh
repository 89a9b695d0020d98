#!/bin/bash
# Runs a program on a real NFS mount. Usage: nfs.sh PROGRAM [ARGUMENT...], as root.
#
# The server is NFS-Ganesha in a private network namespace. The client is Debian's kernel in QEMU,
# because this machine's kernel may have no NFS client. It mounts the export on /nfs/a and /nfs/b
# with separate caches, like two hosts.
set -euo pipefail
export PATH=$PATH:/usr/sbin:/sbin
kernel=$("$(dirname "$0")/kernel.sh")

# Ganesha needs a file system with persistent file handles, which /tmp may not be.
work=$(mktemp -d -p "$kernel")
trap 'rm -rf "$work"' EXIT
mkdir -p "$work"/export "$work"/root/{bin,dev,proc,tmp,nfs/{a,b}}
strip -o "$work/root/bin/program" "$1"
cd "$work"
cp "$(command -v busybox)" "$(command -v qemu-img)" "$(command -v qemu-io)" root/bin
ldd root/bin/{program,qemu-*} | grep -o '[[:space:]]/[^ ]*' | sort -u | xargs cp --parents -L -t root
modules=$(cd "$kernel" && echo lib/modules/*)
mkdir -p "root/$modules"
grep -E '/(virtio_pci|virtio_net|nfsv4)\.ko[^ ]*:' "$kernel/$modules/modules.dep" | tr -d : |
    tr ' ' '\n' | sort -u |
    (cd "$kernel/$modules" && xargs cp --parents -t "$work/root/$modules" modules.dep)

cat >root/init <<INIT
#!/bin/busybox sh
set -e
/bin/busybox --install -s /bin
export PATH=/bin NOVACRON_NFS=/nfs
mount -t proc proc /proc
mount -t devtmpfs dev /dev
modprobe -a virtio_pci virtio_net nfsv4
ip address add 10.0.2.15/24 dev eth0
ip link set eth0 up
options=vers=4.2,addr=10.0.2.2,clientaddr=10.0.2.15,nosharecache
mount -t nfs4 -o \$options 10.0.2.2:/pool /nfs/a
mount -t nfs4 -o \$options 10.0.2.2:/pool /nfs/b
program $(printf '%q ' "${@:2}") && echo NFS PROGRAM SUCCEEDED
poweroff -f
INIT
chmod +x root/init
(cd root && find . | cpio --quiet -o -H newc) >initrd

cat >ganesha.conf <<CONF
NFS_CORE_PARAM { Protocols = 4; Enable_NLM = false; Enable_RQUOTA = false; Enable_UDP = false; }
NFSv4 { Graceless = true; RecoveryRoot = "$work"; Only_Numeric_Owners = true; }
EXPORT {
    Export_Id = 1; Path = "$work/export"; Pseudo = /pool;
    Access_Type = RW; Squash = No_Root_Squash; SecType = sys;
    FSAL { Name = VFS; }
}
CONF
# The PID namespace ends the server together with QEMU.
timeout -s KILL 900 unshare --net --pid --kill-child --mount-proc bash -es "$kernel" <<'RUN'
ip link set lo up
ganesha.nfsd -F -f "$PWD/ganesha.conf" -L "$PWD/ganesha.log" -p "$PWD/ganesha.pid" &
until grep -qs 'NFS SERVER INITIALIZED' ganesha.log; do
    kill -0 $! || { cat ganesha.log; exit 1; }
    sleep 0.1
done
qemu-system-x86_64 -m 1024 -nodefaults -display none -serial stdio -no-reboot \
    -nic user,model=virtio-net-pci -kernel "$1"/boot/vmlinuz-* -initrd initrd \
    -append 'console=ttyS0 quiet panic=-1 no_timer_check mitigations=off' </dev/null | tee console
RUN
grep -q 'NFS PROGRAM SUCCEEDED' console
