#!/bin/bash
# Builds vmlinuz and initrd.img in target/hosts/nvme-target: a machine that serves two namespaces from its memory
# over NVMe/TCP. It has the kernel of Debian's backports, because Linux's target has reservations only from 6.13.
set -euo pipefail
dir=$(realpath -m "$(dirname "$0")/../../target/hosts/nvme-target")
if cmp -s "$0" "$dir/stamp"; then exit; fi

rm -rf --one-file-system "$dir"
mkdir -p "$dir"/root/{bin,dev,proc,sys}
# shellcheck disable=SC2016 # apt expands the field
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
mmdebstrap --quiet --variant=extract --aptopt='Acquire::Check-Valid-Until "false"' --include=linux-image-amd64/trixie-backports \
    trixie "$dir/packages" "deb $mirror trixie main" "deb $mirror trixie-backports main"
version=$(ls "$dir/packages/usr/lib/modules")
cp "$(find "$dir/packages" -type f -name 'vmlinuz*' | sed -n 1p)" "$dir/vmlinuz"
depmod --basedir "$dir/packages/usr" "$version"
# The names of the modules give the order in which to load them.
for module in virtio_pci virtio_net nvmet_tcp; do
    modprobe --config /dev/null --dirname "$dir/packages/usr" --set-version "$version" --show-depends $module
done | awk '$1 == "insmod" && !seen[$2]++ { print 100 + NR, $2 }' | while read -r number file; do
    xz --decompress --force --stdout "$file" >"$dir/root/$number.ko"
done
cp "$(command -v busybox)" "$dir/root/bin"
cat >"$dir/root/init" <<'INIT'
#!/bin/busybox sh
# The kernel's command line sets ADDRESSES, HOSTS, KEY and SUBSYSTEM.
set -e
/bin/busybox --install /bin
mount -t devtmpfs dev /dev
mount -t sysfs sys /sys
for module in /*.ko; do insmod "$module"; done
mount -t configfs config /sys/kernel/config
ip link set eth0 up
cd /sys/kernel/config/nvmet
mkdir "subsystems/$SUBSYSTEM"
for host in $HOSTS; do
    mkdir "hosts/$host"
    echo "$KEY" >"hosts/$host/dhchap_key"
    ln -s "$PWD/hosts/$host" "subsystems/$SUBSYSTEM/allowed_hosts"
done
for id in 1 2; do
    truncate -s 1G /namespace$id
    mkdir "${namespace=subsystems/$SUBSYSTEM/namespaces}/$id"
    printf /namespace$id >"$namespace/$id/device_path"
    for setting in buffered_io resv_enable enable; do echo 1 >"$namespace/$id/$setting"; done
done
for address in $ADDRESSES; do
    ip address add "$address/24" dev eth0
    mkdir ports/$((++count))
    for setting in trtype=tcp adrfam=ipv4 "traddr=$address" trsvcid=4420; do echo "${setting#*=}" >"ports/$count/addr_${setting%=*}"; done
    ln -s "$PWD/subsystems/$SUBSYSTEM" "ports/$count/subsystems"
done
echo ready
exec sleep 1000000
INIT
chmod +x "$dir/root/init"
(cd "$dir/root" && find . | cpio --quiet -o -H newc) >"$dir/initrd.img"
rm -rf --one-file-system "$dir/packages"
cp "$0" "$dir/stamp"
