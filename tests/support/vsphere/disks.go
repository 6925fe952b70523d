// Disks with flat files, snapshots and changed block tracking, which the simulator lacks.
//
// Each disk has an image, which is the guest's view of it. The flat file lacks the writes since the
// oldest snapshot. vmpool never reads a delta, so these writes are only kept in memory.
package main

import (
	"crypto/md5"
	"fmt"
	"math/rand"
	"os"
	"os/exec"
	"sort"

	"github.com/vmware/govmomi/object"
	"github.com/vmware/govmomi/simulator"
	"github.com/vmware/govmomi/vim25/types"
)

const areasPerAnswer = 100

type write struct {
	disk      *disk
	offset    int64
	data      []byte
	untracked bool
}

type disk struct {
	image, name string
	size        int64
	backing     types.VirtualDiskFlatVer2BackingInfo
}

// A snapshot contains the first `writes` entries of its guest's log.
type snapshot struct {
	*simulator.VirtualMachineSnapshot
	name, description string
	writes            int
	changeID          string
}

type guest struct {
	*simulator.VirtualMachine
	nic       *types.VirtualEthernetCard
	disks     []*disk
	snapshots []snapshot
	log       []write
	merged    int
}

func (d *disk) path(suffix string) string { return folder + "/" + d.name + suffix + ".vmdk" }

func (w write) apply(path string) {
	file := must(os.OpenFile(path, os.O_WRONLY, 0))
	defer file.Close()
	must(file.WriteAt(w.data, w.offset))
}

// setDisks gives the VM these images. A disk that it already has follows the size of its image.
func (g *guest) setDisks(images []string) {
	for i, image := range images {
		if i == len(g.disks) {
			d := &disk{image: image, name: fmt.Sprintf("%s disk%d", g.Name, i)}
			d.backing.Uuid = fmt.Sprintf("%x", md5.Sum([]byte(image)))
			d.backing.DiskMode, d.backing.Datastore = "persistent", &store.Self
			must(exec.Command("cp", "--sparse=always", image, d.path("-flat")).Output())
			g.disks = append(g.disks, d)
		}
		d := g.disks[i]
		d.size = must(os.Stat(image)).Size()
		check(os.Truncate(d.path("-flat"), d.size))
		const format = "parentCID=ffffffff\nRW %d VMFS \"%s-flat.vmdk\"\nddb.uuid = \"% x\"\n"
		text := fmt.Sprintf(format, d.size/512, d.name, md5.Sum([]byte(image)))
		check(os.WriteFile(d.path(""), []byte(text), 0600))
	}
	g.disks = g.disks[:len(images)]
}

func (g *guest) isRunning() bool { return g.Runtime.PowerState == "poweredOn" }

// work writes to each disk: zeros near its start, data at its end, and data at random sectors.
func (g *guest) work() {
	for _, d := range g.disks {
		for i := 0; i < settings.Writes && g.isRunning(); i++ {
			data := make([]byte, settings.WriteBytes)
			offset := d.size - settings.WriteBytes
			if i != 0 {
				offset = rand.Int63n(offset) &^ 511
			}
			if i == 1 {
				offset %= 1 << 20
			} else {
				rand.Read(data)
			}
			g.log = append(g.log, write{d, offset, data, settings.LosesChanges || settings.StaleTracking})
			g.log[len(g.log)-1].apply(d.image)
		}
	}
}

func (g *guest) takeSnapshot(name, description string) types.ManagedObjectReference {
	s := snapshot{new(simulator.VirtualMachineSnapshot), name, description, len(g.log), ""}
	s.Vm, s.Config = g.Self, *g.Config
	if tracks := g.Config.ChangeTrackingEnabled; tracks != nil && *tracks {
		s.changeID = fmt.Sprintf("52 %d/%d", settings.TrackingEpoch, s.writes)
	} else { // A snapshot makes the end of the tracking effective.
		settings.StaleTracking = false
		settings.TrackingEpoch++
	}
	simulator.Map.Put(s.VirtualMachineSnapshot)
	g.snapshots = append(g.snapshots, s)
	g.work()
	return s.Self
}

// refresh merges writes into the flat files, and derives the disks and snapshots that the API shows.
func (g *guest) refresh() {
	end := len(g.log)
	g.Snapshot = nil
	for i := len(g.snapshots) - 1; i >= 0; i-- {
		s := g.snapshots[i]
		node := types.VirtualMachineSnapshotTree{
			Snapshot: s.Self, Vm: g.Self, Name: s.name, Description: s.description, State: "poweredOff",
		}
		if g.Snapshot != nil {
			node.ChildSnapshotList = g.Snapshot.RootSnapshotList
		}
		g.Snapshot = &types.VirtualMachineSnapshotInfo{RootSnapshotList: []types.VirtualMachineSnapshotTree{node}}
		s.Config.Hardware.Device, end = g.devices(i, s.changeID), s.writes
	}
	for ; g.merged < end; g.merged++ {
		g.log[g.merged].apply(g.log[g.merged].disk.path("-flat"))
	}
	g.Config.Hardware.Device = g.devices(len(g.snapshots), "")
	g.Summary.Storage.Committed = settings.UsedBytes
}

// devices returns the VM's devices, with this many deltas above each flat file.
func (g *guest) devices(deltas int, changeID string) []types.BaseVirtualDevice {
	found := object.VirtualDeviceList(g.Config.Hardware.Device).Select(func(d types.BaseVirtualDevice) bool {
		_, isDisk := d.(*types.VirtualDisk)
		return !isDisk
	})
	for i, d := range g.disks {
		top := d.backing
		top.FileName = fmt.Sprintf("[%s] %s.vmdk", store.Name, d.name)
		for n := 1; n <= deltas; n++ {
			parent, suffix := top, fmt.Sprintf("-%06d", n)
			top.Parent, top.FileName = &parent, fmt.Sprintf("[%s] %s%s.vmdk", store.Name, d.name, suffix)
			check(os.WriteFile(d.path(suffix), nil, 0600))
		}
		top.ChangeId = changeID
		device := &types.VirtualDisk{CapacityInBytes: d.size, CapacityInKB: d.size >> 10}
		device.Key, device.Backing = int32(2000+i), &top
		device.DeviceInfo = &types.Description{Label: fmt.Sprintf("Hard disk %d", i+1)}
		if settings.RawMapping {
			device.Backing = &types.VirtualDiskRawDiskMappingVer1BackingInfo{}
		}
		found = append(found, device)
	}
	return found
}

// changedAreas answers QueryChangedDiskAreas, or returns false for an unknown change ID.
func (g *guest) changedAreas(s snapshot, query *types.QueryChangedDiskAreas) (types.DiskChangeInfo, bool) {
	d, epoch, first := g.disks[query.DeviceKey-2000], settings.TrackingEpoch, 0
	answer := types.DiskChangeInfo{StartOffset: query.StartOffset, Length: d.size - query.StartOffset}
	var areas []types.DiskChangeExtent
	must(fmt.Sscanf(query.ChangeId, "52 %d/%d", &epoch, &first))
	if s.changeID == "" || epoch != settings.TrackingEpoch || first > s.writes {
		return answer, false
	}
	for _, w := range g.log[first:s.writes] {
		if w.disk == d && !w.untracked {
			areas = append(areas, types.DiskChangeExtent{Start: w.offset, Length: int64(len(w.data))})
		}
	}
	sort.Slice(areas, func(a, b int) bool { return areas[a].Start < areas[b].Start })
	reached := query.StartOffset
	for _, area := range areas {
		if len(answer.ChangedArea) == areasPerAnswer {
			answer.Length = reached - query.StartOffset
			break
		}
		if end := area.Start + area.Length; end > reached {
			answer.ChangedArea, reached = append(answer.ChangedArea, area), end
		}
	}
	return answer, true
}
