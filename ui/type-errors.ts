// Mistakes that the type checker must find. `tsc` fails if it accepts one of them. This file is not bundled.

import { Changes } from "./src/api/changes";
import { fieldsOf, type Vm } from "./src/api/records";
import { isPermitted } from "./src/api/role";
import { runTask } from "./src/api/tasks";
import { call } from "./src/api/xenapi";

declare const vm: Vm;

// @ts-expect-error a misspelled method
call("VM.get_name_lable", vm.ref);
// @ts-expect-error a misspelled permission
isPermitted("VM.sttart");
// @ts-expect-error a missing parameter
runTask("VM.start", vm.ref, false);
// @ts-expect-error a parameter of another type
call("VM.set_tags", vm.ref, "web");
// @ts-expect-error a method without an Async form
runTask("VM.set_name_label", vm.ref, "web");
// @ts-expect-error a result of another type
call("VM.get_VBDs", vm.ref) as Promise<boolean>;
// @ts-expect-error a misspelled field of a result
(await call("VM.get_record", vm.ref)).name_lable;
// @ts-expect-error a misspelled field of a new record
runTask("VM_group.create", { name_lable: "web" });
// @ts-expect-error a misspelled field to request
fieldsOf("VM", ["name_lable"]);
// @ts-expect-error a field that is not requested
vm.PV_args;
// @ts-expect-error a field without a setter
new Changes().set("VM", vm.ref, "power_state", "Halted", "Running");
// @ts-expect-error a misspelled map
new Changes().setKey("VM", vm.ref, "other_confg:folder", undefined, "/web");
