#!/bin/bash
# Two things that systemd-creds 252 (Debian 12) does with a TPM, here swtpm 0.7.1:
#
# 1. With an empty `--tpm2-pcrs=`, which its manual allows, `encrypt` succeeds, but `decrypt` rejects the result.
# 2. Its primary key is subject to the TPM's dictionary attack protection. A TPM counts a loss of power after
#    such a key was used as a failed attempt. swtpm allows three, so the fourth boot cannot decrypt anything.
#
# Output seen:
#   without PCRs: TPM2 PCR bank invalid or not supported
#   after 0 power cuts: secret
#   after 1 power cuts: secret
#   after 2 power cuts: secret
#   after 3 power cuts: TPM2 device is in dictionary attack lockout mode.
#
# Needs Debian 12 with the packages swtpm and tpm2-tools, for their libraries, and the free local ports 23210 and 23211.
set -euo pipefail
work=$(mktemp -d)
trap 'kill "$(cat "$work/pid")" 2>/dev/null; rm -rf "$work"' EXIT
cd "$work"
apt-get -qq -o APT::Sandbox::User=root download systemd=252.39-1~deb12u2 libsystemd-shared=252.39-1~deb12u2
for file in *.deb; do dpkg-deb -x "$file" root; done

power_on() {
    swtpm socket --tpm2 --daemon --pid "file=$work/pid" --tpmstate "dir=$work" --flags not-need-init,startup-clear \
        --server type=tcp,port=23210 --ctrl type=tcp,port=23211
}

creds() {
    LD_LIBRARY_PATH=$(dirname "$(find root -name 'libsystemd-shared-*.so')") \
        root/bin/systemd-creds --name=test --tpm2-device=swtpm:port=23210 "$@"
}

{
    power_on
    echo secret | creds --with-key=tpm2 --tpm2-pcrs= encrypt - unbound
    echo "without PCRs: $(creds decrypt unbound - 2>&1 | tail -n 1)"
    echo secret | creds --with-key=tpm2 --tpm2-pcrs=7 encrypt - bound 2>/dev/null
    for cuts in 0 1 2 3; do
        echo "after $cuts power cuts: $(creds decrypt bound - 2>&1 | tail -n 1)"
        kill -KILL "$(cat pid)"
        sleep 1
        power_on
    done
} >output
cat output
diff - output <<END
without PCRs: TPM2 PCR bank invalid or not supported
after 0 power cuts: secret
after 1 power cuts: secret
after 2 power cuts: secret
after 3 power cuts: TPM2 device is in dictionary attack lockout mode.
END
