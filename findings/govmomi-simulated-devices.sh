#!/bin/bash
# The VMs of govmomi's vCenter simulator have hardware that vSphere would refuse. Each has its CD drive
# on the SCSI controller, at the unit of its disk, and all VMs of a host have the same MAC address.
#
# Needs Debian 12's apt sources and golang-go.
# Output with govmomi 0.24.2:
#   CD drive at 202:0, disk at 202:0
#   3 VMs, 1 MAC address(es)
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
apt-get -qq -o APT::Sandbox::User=root download golang-github-{vmware-govmomi-dev=0.24.2-3,google-uuid-dev}
for deb in *.deb; do dpkg-deb -x "$deb" .; done
cat >main.go <<'END'
package main

import (
	"fmt"

	"github.com/vmware/govmomi/simulator"
	"github.com/vmware/govmomi/vim25/types"
)

func main() {
	model := simulator.VPX()
	model.Cluster, model.Machine = 0, 3
	if err := model.Create(); err != nil {
		panic(err)
	}
	var cd, disk string
	macs, vms := map[string]bool{}, simulator.Map.All("VirtualMachine")
	for _, vm := range vms {
		for _, device := range vm.(*simulator.VirtualMachine).Config.Hardware.Device {
			switch it := device.(type) {
			case *types.VirtualCdrom:
				cd = fmt.Sprintf("%d:%d", it.ControllerKey, *it.UnitNumber)
			case *types.VirtualDisk:
				disk = fmt.Sprintf("%d:%d", it.ControllerKey, *it.UnitNumber)
			case *types.VirtualE1000:
				macs[it.MacAddress] = true
			}
		}
	}
	fmt.Printf("CD drive at %s, disk at %s\n%d VMs, %d MAC address(es)\n", cd, disk, len(vms), len(macs))
}
END
TMPDIR=$dir GO111MODULE=off GOPATH=$dir/usr/share/gocode GOCACHE=$dir/cache go run main.go | tee seen
[ "$(cat seen)" = $'CD drive at 202:0, disk at 202:0\n3 VMs, 1 MAC address(es)' ]
