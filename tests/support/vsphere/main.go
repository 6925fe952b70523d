// A vCenter or ESXi host for tests: govmomi's simulator, with real disks and injected faults.
//
// It follows VMware's documentation and public reports, and was not compared with ESXi. It has the
// VMs "web" and "db", which share a BIOS UUID. Each line of standard input is a `command`, to which
// the program responds with a `report`. It exits at the end of its input.
package main

import (
	"bytes"
	"crypto/md5"
	"crypto/tls"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/vmware/govmomi/object"
	"github.com/vmware/govmomi/simulator"
	"github.com/vmware/govmomi/vim25/mo"
	"github.com/vmware/govmomi/vim25/soap"
	"github.com/vmware/govmomi/vim25/types"
	"github.com/vmware/govmomi/vim25/xml"
)

var settings = struct {
	Writes, TrackingEpoch                            int
	WriteBytes, UsedBytes                            int64
	Strict, LosesChanges, RawMapping, IgnoreShutdown bool
	Denied                                           string
	// Like LosesChanges, but only until the tracking is reset.
	StaleTracking bool
	// The faults of the next requests, by the name of the method, or "read" for a flat file, or "descriptor".
	Faults map[string][]string
}{Writes: 4, WriteBytes: 130 << 10, UsedBytes: 8 << 20, Faults: map[string][]string{}}

// The members of a command that are pointers are merged into the server's objects.
type command struct {
	Settings, Machine, Backing, Nic, Datastore, PortGroup, License any
	Disks                                                          []string
	Do                                                             string
}

type report struct {
	Address, Folder, Mac, InstanceUuid string
	IsRunning, Connects                bool
	Snapshots, Changes                 []string
	Calls                              map[string]int
	FileConnections                    int
}

var (
	lock     sync.Mutex
	store    *simulator.Datastore
	license  *types.LicenseManagerLicenseInfo
	folder   string
	guests   = map[string]*guest{}
	sessions = map[string]bool{}
	powerOns = map[*guest][]types.BaseEvent{}
	readers  = map[string]bool{}
	state    = report{Changes: []string{}, Calls: map[string]int{}}
)

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

// do performs an action of an administrator, or of the server. Other names are ignored.
func (g *guest) do(action string) {
	switch action {
	case "power on":
		event := new(types.VmPoweredOnEvent)
		event.CreatedTime, g.Runtime.PowerState = time.Now(), "poweredOn"
		powerOns[g] = append(powerOns[g], event)
		g.work()
	case "power off":
		g.work()
		g.Runtime.PowerState = "poweredOff"
	case "power cycle":
		g.do("power on")
		g.do("power off")
	case "snapshot":
		g.takeSnapshot("vmpool-import", "an administrator's own")
	case "remove snapshots":
		g.snapshots = nil
	case "expire":
		sessions = map[string]bool{}
	case "remove NIC":
		g.Config.Hardware.Device = nil
	case "add TPM":
		g.Config.Hardware.Device = append(g.Config.Hardware.Device, new(types.VirtualTPM))
	}
	g.refresh()
}

// inject applies the next fault of a kind of request, and returns its name.
func inject(w http.ResponseWriter, kind string) (fault string) {
	lock.Lock()
	state.Calls[kind]++
	if faults := settings.Faults[kind]; len(faults) > 0 {
		fault, settings.Faults[kind] = faults[0], faults[1:]
		guests["web"].do(fault)
	}
	lock.Unlock()
	switch fault {
	case "503":
		w.WriteHeader(http.StatusServiceUnavailable)
	case "cut":
		w.Header().Set("Content-Length", "1000")
	case "endless":
		for err := error(nil); err == nil; {
			_, err = w.Write(bytes.Repeat([]byte(" "), 1<<16))
		}
	default:
		return fault
	}
	w.(http.Flusher).Flush()
	panic(http.ErrAbortHandler)
}

func isLoggedIn(r *http.Request) bool {
	cookie, err := r.Cookie(soap.SessionCookieName)
	return err == nil && sessions[cookie.Value]
}

func serveFile(next http.Handler, w http.ResponseWriter, r *http.Request) {
	path := folder + strings.TrimPrefix(r.URL.Path, "/folder")
	if span := r.Header.Get("Range"); span != "" {
		w.Header().Set("Content-Range", fmt.Sprintf("bytes %s/%d", span[6:], must(os.Stat(path)).Size()))
		switch inject(w, "read") {
		case "short":
			w.Write([]byte("short"))
			return
		case "other range":
			r.Header.Set("Range", "bytes=1-1048577")
		}
	} else if inject(w, "descriptor") == "refuse" {
		w.WriteHeader(http.StatusForbidden)
		return
	}
	lock.Lock()
	g := guests[strings.Fields(path[len(folder)+1:])[0]]
	isLocked := strings.Contains(path, "-flat") && g.isRunning() && (settings.Strict || len(g.snapshots) == 0)
	readers[r.RemoteAddr] = true
	state.FileConnections = len(readers)
	_, password, _ := r.BasicAuth()
	isAllowed := isLoggedIn(r) || password == "secret"
	lock.Unlock()
	if !isAllowed {
		w.WriteHeader(http.StatusUnauthorized)
	} else if isLocked {
		w.WriteHeader(http.StatusInternalServerError)
	} else {
		next.ServeHTTP(w, r)
	}
}

func serveCall(next http.Handler, w http.ResponseWriter, r *http.Request) {
	body := must(io.ReadAll(r.Body))
	r.Body = io.NopCloser(bytes.NewReader(body))
	method := must(simulator.UnmarshalBody(types.TypeFunc(), body))
	fault := inject(w, method.Name)
	lock.Lock()
	defer lock.Unlock()
	var result any = &types.NotAuthenticated{NoPermission: types.NoPermission{Object: method.This}}
	if isLoggedIn(r) || method.Name == "Login" || method.Name == "RetrieveServiceContent" {
		result = answer(method, fault)
	}
	if fault == "lose response" {
		panic(http.ErrAbortHandler)
	}
	if refusal, ok := result.(types.BaseMethodFault); ok {
		w.WriteHeader(http.StatusInternalServerError)
		name := strings.TrimPrefix(fmt.Sprintf("%T", refusal), "*types.")
		fmt.Fprintf(w, faultFormat, name)
	} else if result != nil {
		check(xml.NewEncoder(w).Encode(soap.Envelope{Body: result}))
	} else {
		next.ServeHTTP(w, r)
		for _, cookie := range (&http.Response{Header: w.Header()}).Cookies() {
			sessions[cookie.Value] = true
		}
	}
}

const faultFormat = `<e:Envelope xmlns:e="http://schemas.xmlsoap.org/soap/envelope/" ` +
	`xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance"><e:Body><e:Fault><faultcode>ServerFaultCode</faultcode>` +
	`<faultstring/><detail><%[1]sFault xmlns="urn:vim25" xsi:type="%[1]s"/></detail></e:Fault></e:Body></e:Envelope>`

// response returns the body of a method's response.
func response(method string, value any) any {
	type content struct {
		XMLName xml.Name
		Value   any `xml:"returnval,omitempty"`
	}
	return struct{ Content content }{content{xml.Name{Space: "urn:vim25", Local: method + "Response"}, value}}
}

// find returns the guest with this reference, or the guest and the index of this snapshot.
func find(ref types.ManagedObjectReference) (*guest, int) {
	for _, g := range guests {
		for i, s := range g.snapshots {
			if s.Self == ref {
				return g, i
			}
		}
		if g.Self == ref {
			return g, -1
		}
	}
	return nil, -1
}

// answer returns a response or a fault, or nil if the simulator handles the call.
func answer(method *simulator.Method, fault string) any {
	if fault == "refuse" {
		return new(types.FileFault)
	}
	switch call := method.Body.(type) {
	case *types.HasPrivilegeOnEntity:
		var granted []string
		for _, name := range call.PrivId {
			granted = append(granted, fmt.Sprint(name != settings.Denied))
		}
		return response(method.Name, granted)
	case *types.CreateCollectorForEvents:
		g, _ := find(call.Filter.Entity.Entity)
		return response(method.Name, simulator.Map.Put(&mo.EventHistoryCollector{LatestPage: powerOns[g]}).Reference())
	case *types.DestroyCollector:
		return response(method.Name, nil)
	case *types.QueryChangedDiskAreas:
		g, i := find(*call.Snapshot)
		areas, ok := g.changedAreas(g.snapshots[i], call)
		if !ok {
			return new(types.FileFault)
		} else if fault == "outside" {
			areas.ChangedArea = []types.DiskChangeExtent{{Start: areas.Length, Length: 512}}
		} else if fault == "no progress" {
			areas.Length = 0
		}
		return response(method.Name, areas)
	}
	if g, i := find(method.This); g != nil {
		return g.change(method, i)
	}
	return nil
}

// change performs a call that changes a VM, or its snapshot with the index `i`.
func (g *guest) change(method *simulator.Method, i int) any {
	if license.EditionKey == "esxBasic" {
		return new(types.RestrictedVersion)
	}
	defer g.refresh()
	state.Changes = append(state.Changes, method.Name)
	var result types.AnyType
	switch call := method.Body.(type) {
	case *types.ShutdownGuest:
		if !settings.IgnoreShutdown {
			g.do("power off")
		}
		return response(method.Name, nil)
	case *types.PowerOffVM_Task:
		g.do("power off")
	case *types.PowerOnVM_Task:
		g.do("power on")
	case *types.CreateSnapshot_Task:
		result = g.takeSnapshot(call.Name, call.Description)
	case *types.RemoveSnapshot_Task:
		children := g.snapshots[i+1:]
		if g.snapshots = g.snapshots[:i]; !call.RemoveChildren {
			g.snapshots = append(g.snapshots, children...)
		}
	case *types.ReconfigVM_Task:
		if call.Spec.ChangeTrackingEnabled != nil {
			g.Config.ChangeTrackingEnabled = call.Spec.ChangeTrackingEnabled
		}
		for _, edit := range call.Spec.DeviceChange {
			g.nic.Connectable = edit.GetVirtualDeviceConfigSpec().Device.GetVirtualDevice().Connectable
		}
	default:
		panic("an import must not call " + method.Name)
	}
	task := new(mo.Task)
	ref := simulator.Map.Put(task).Reference()
	task.Info = types.TaskInfo{Task: ref, State: "success", Result: result}
	g.RecentTask = []types.ManagedObjectReference{ref}
	return response(method.Name, ref)
}

func control(line json.RawMessage) {
	lock.Lock()
	defer lock.Unlock()
	var target struct{ Vm string }
	check(json.Unmarshal(line, &target))
	g := guests[target.Vm]
	host := simulator.Map.Get(*g.Runtime.Host).(*simulator.HostSystem)
	order := command{
		Settings: &settings, Machine: g.VirtualMachine, Nic: g.nic, Datastore: &store.Summary,
		PortGroup: &host.Config.Network.Portgroup[0].Spec, License: license,
	}
	if len(g.disks) > 0 {
		order.Backing = &g.disks[0].backing
	}
	check(json.Unmarshal(line, &order))
	if order.Disks != nil {
		g.setDisks(order.Disks)
	}
	g.do(order.Do)
	state.IsRunning, state.Connects, state.Mac = g.isRunning(), g.nic.Connectable.StartConnected, g.nic.MacAddress
	state.InstanceUuid, state.Snapshots = g.Config.InstanceUuid, []string{}
	for _, s := range g.snapshots {
		state.Snapshots = append(state.Snapshots, s.description)
	}
	check(json.NewEncoder(os.Stdout).Encode(state))
}

func addGuest(name string, vm *simulator.VirtualMachine) {
	g, id := &guest{VirtualMachine: vm}, md5.Sum([]byte(folder+name))
	g.Name, g.Config.Hardware.MemoryMB, g.Guest.ToolsRunningStatus = name, 96, "guestToolsRunning"
	g.Config.Uuid, g.RecentTask = "42000000-0000-0000-0000-000000000000", nil
	g.Config.InstanceUuid = fmt.Sprintf("50000000-0000-0000-0000-%x", id[:6])
	// The simulator's VMs share one NIC.
	nic := *object.VirtualDeviceList(g.Config.Hardware.Device).SelectByType(g.nic)[0].(*types.VirtualE1000)
	g.nic, g.Config.Hardware.Device = &nic.VirtualEthernetCard, []types.BaseVirtualDevice{&nic}
	g.nic.MacAddress = fmt.Sprintf("00:50:56:%02x:%02x:%02x", id[0], id[1], id[2])
	g.nic.SlotInfo = &types.VirtualDevicePciBusSlotInfo{PciSlotNumber: 192}
	g.nic.Connectable = &types.VirtualDeviceConnectInfo{StartConnected: true, Connected: true}
	if name == "web" { // With vCenter, "db" stays in a distributed port group.
		backing := new(types.VirtualEthernetCardNetworkBackingInfo)
		backing.DeviceName, g.nic.Backing = "VM Network", backing
	}
	guests[name] = g
}

func main() {
	listen := flag.String("listen", "127.0.0.1:0", "address and port")
	esx := flag.Bool("esx", false, "be an ESXi host instead of a vCenter")
	flag.BoolVar(&settings.Strict, "strict", false, "serve no disk of a running VM, as reported of current ESXi")
	flag.Parse()
	model := simulator.VPX()
	if *esx {
		model = simulator.ESX()
	}
	model.ServiceContent.About.ApiVersion = "7.0"
	model.Machine, model.Cluster = 2, 0
	check(model.Create())
	defer model.Remove()
	store = simulator.Map.Any("Datastore").(*simulator.Datastore)
	folder, store.Summary.Type, store.Summary.FreeSpace = store.Info.GetDatastoreInfo().Url, "VMFS", 1<<50
	license = &simulator.Map.Get(*model.ServiceContent.LicenseManager).(*simulator.LicenseManager).Licenses[0]
	for i, vm := range simulator.Map.All("VirtualMachine") {
		addGuest([]string{"web", "db"}[i], vm.(*simulator.VirtualMachine))
	}
	model.Service.Listen = &url.URL{Host: *listen, User: url.UserPassword("root", "secret")}
	model.Service.TLS = new(tls.Config)
	server := model.Service.NewServer()
	next := server.Config.Handler
	server.Config.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if strings.HasPrefix(r.URL.Path, "/folder/") {
			serveFile(next, w, r)
		} else {
			serveCall(next, w, r)
		}
	})
	host, address := simulator.Map.Any("HostSystem").(*simulator.HostSystem), server.Listener.Addr().(*net.TCPAddr)
	host.Name, host.Summary.Config.Port = "localhost", int32(address.Port)
	state.Address, state.Folder = server.URL.Host, folder
	var line json.RawMessage
	for input := json.NewDecoder(os.Stdin); input.Decode(&line) == nil; {
		control(line)
	}
}
