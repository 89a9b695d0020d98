// A vCenter for the tests of imports: govmomi's simulator, with real disks behind its VMs.
//
//	vcenter ADDRESS DIR DISK...
//
// It makes one running VM of each raw DISK, named like the file. The simulator's snapshots only have
// names, so this adds what ESXi does: a snapshot starts a delta disk, the disk that a guest writes to is
// locked, and removing a snapshot merges a delta. The guest writes to each new delta, and once more as
// it shuts down. DIR/state.json has the certificate's fingerprint and the state of the VMs.
package main

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"

	"github.com/vmware/govmomi/object"
	"github.com/vmware/govmomi/simulator"
	"github.com/vmware/govmomi/vim25/types"
)

type machine struct {
	vm     *simulator.VirtualMachine
	disk   *types.VirtualDisk
	writes int
}

var (
	machines  = map[string]*machine{}
	datastore *simulator.Datastore
	call      = regexp.MustCompile(`<(\w+) xmlns="urn:vim25"><_this type="\w+">([^<]+)<`)
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func run(program string, arguments ...string) {
	if output, err := exec.Command(program, arguments...).CombinedOutput(); err != nil {
		log.Fatalf("%s: %s", program, output)
	}
}

func (m *machine) backing() *types.VirtualDiskFlatVer2BackingInfo {
	return m.disk.Backing.(*types.VirtualDiskFlatVer2BackingInfo)
}

func (m *machine) top() string {
	return filepath.Join(datastore.Info.GetDatastoreInfo().Url, strings.SplitN(m.backing().FileName, "] ", 2)[1])
}

func (m *machine) isRunning() bool {
	return m.vm.Runtime.PowerState == types.VirtualMachinePowerStatePoweredOn
}

// Makes `name` in the VM's folder the disk that the guest writes to.
func (m *machine) push(name string, parent *types.VirtualDiskFlatVer2BackingInfo) {
	backing := &types.VirtualDiskFlatVer2BackingInfo{DiskMode: "persistent", Parent: parent}
	backing.FileName = fmt.Sprintf("[%s] %s/%s.vmdk", datastore.Name, m.vm.Name, name)
	m.disk.Backing = backing
}

// Overwrites a range that is not aligned with any block, and zeroes another.
func (m *machine) write() {
	m.writes++
	at := m.writes<<20 + 1536
	run("qemu-io", "-f", "vmdk", "-c", fmt.Sprintf("write -P %d %d 100k", m.writes, at),
		"-c", fmt.Sprintf("write -z %d 128k", m.writes<<20+1<<19), m.top())
}

func (m *machine) apply(method string) {
	switch method {
	case "CreateSnapshot_Task":
		parent := m.top()
		m.push(fmt.Sprintf("disk-%06d", m.writes), m.backing())
		run("qemu-img", "create", "-f", "vmdk", "-o", "subformat=twoGbMaxExtentSparse,zeroed_grain=on",
			"-F", "vmdk", "-b", filepath.Base(parent), m.top())
		m.write()
	case "ShutdownGuest":
		m.write()
	case "RemoveSnapshot_Task":
		run("qemu-img", "commit", "-d", m.top())
		m.disk.Backing = m.backing().Parent
	}
}

func isLocked(path string) bool {
	for _, m := range machines {
		stem := strings.TrimSuffix(filepath.Base(m.top()), ".vmdk")
		if m.isRunning() && regexp.MustCompile(m.vm.Name+"/"+stem+`-(flat|s001)\.vmdk$`).MatchString(path) {
			return true
		}
	}
	return false
}

func writeState(dir string, fingerprint string) {
	vms := map[string]interface{}{}
	for _, m := range machines {
		nic := object.VirtualDeviceList(m.vm.Config.Hardware.Device).SelectByType((*types.VirtualEthernetCard)(nil))[0]
		vms[m.vm.Name] = map[string]interface{}{
			"is_running": m.isRunning(), "disk": m.top(), "has_snapshots": m.backing().Parent != nil,
			"mac": nic.(types.BaseVirtualEthernetCard).GetVirtualEthernetCard().MacAddress,
		}
	}
	text, _ := json.Marshal(map[string]interface{}{"fingerprint": fingerprint, "vms": vms})
	check(os.WriteFile(dir+"/state.new", text, 0o644))
	check(os.Rename(dir+"/state.new", dir+"/state.json"))
}

func createMachines(disks []string) {
	datastore = simulator.Map.Any("Datastore").(*simulator.Datastore)
	for at, entity := range simulator.Map.All("VirtualMachine") {
		vm := entity.(*simulator.VirtualMachine)
		devices := object.VirtualDeviceList(vm.Config.Hardware.Device)
		m := &machine{vm: vm, disk: devices.SelectByType((*types.VirtualDisk)(nil))[0].(*types.VirtualDisk)}
		vm.Name, vm.Config.Hardware.MemoryMB = filepath.Base(disks[at]), 64
		// The simulator's VMs share one NIC object, and thus a MAC address.
		for index, device := range devices {
			if shared, ok := device.(*types.VirtualE1000); ok {
				nic := *shared
				nic.MacAddress = fmt.Sprintf("00:50:56:00:00:%02x", at)
				devices[index] = &nic
			}
		}
		m.push("disk", nil)
		check(os.MkdirAll(filepath.Dir(m.top()), 0o755))
		run("qemu-img", "convert", "-f", "raw", "-O", "vmdk", "-o", "subformat=monolithicFlat", disks[at], m.top())
		file, err := os.Stat(disks[at])
		check(err)
		m.disk.CapacityInBytes, m.disk.CapacityInKB = file.Size(), file.Size()>>10
		switch vm.Name {
		case "encrypted":
			m.backing().KeyId = &types.CryptoKeyId{KeyId: "1"}
		case "shared":
			m.backing().Sharing = "sharingMultiWriter"
		}
		machines[vm.Self.Value] = m
	}
}

func main() {
	address, dir, disks := os.Args[1], os.Args[2], os.Args[3:]
	check(os.Setenv("TMPDIR", dir))
	model := simulator.VPX()
	model.Cluster, model.Machine = 0, len(disks)
	check(model.Create())
	createMachines(disks)
	model.Service.Listen = &url.URL{User: url.UserPassword("import", "a <password>")}
	// This registers the simulator's handlers.
	model.Service.NewServer()

	var lock sync.Mutex
	var fingerprint string
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		r.Body = io.NopCloser(bytes.NewReader(body))
		lock.Lock()
		found := call.FindStringSubmatch(string(body))
		if found == nil {
			_, noLogin := r.Cookie("vmware_soap_session")
			isRefused := noLogin != nil || isLocked(r.URL.Path)
			lock.Unlock()
			if isRefused {
				w.WriteHeader(http.StatusForbidden)
				return
			}
			model.Service.ServeMux.ServeHTTP(w, r)
			return
		}
		defer lock.Unlock()
		id := found[2]
		snapshot := types.ManagedObjectReference{Type: "VirtualMachineSnapshot", Value: id}
		if it, ok := simulator.Map.Get(snapshot).(*simulator.VirtualMachineSnapshot); ok {
			id = it.Vm.Value
		}
		if m := machines[id]; m != nil {
			m.apply(found[1])
		}
		model.Service.ServeMux.ServeHTTP(w, r)
		writeState(dir, fingerprint)
	}))
	listener, err := net.Listen("tcp", address)
	check(err)
	server.Listener = listener
	server.StartTLS()
	fingerprint = fmt.Sprintf("%x", sha256.Sum256(server.Certificate().Raw))
	writeState(dir, fingerprint)
	select {}
}
