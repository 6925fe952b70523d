<domains>
  <domain type="kvm">
    <name>vmpool-5b6bd8d8-8f0c-4a7c-a9f2-8a1e6dd0c0de</name>
    <uuid>5b6bd8d8-8f0c-4a7c-a9f2-8a1e6dd0c0de</uuid>
    <title>guest</title>
    <memory unit="b">1073741824</memory>
    <currentMemory unit="b">1073741824</currentMemory>
    <vcpu placement="static" current="2">4</vcpu>
    <os>
      <type arch="x86_64">hvm</type>
    </os>
    <features>
      <acpi />
      <apic />
    </features>
    <cpu mode="host-model">
      <feature policy="disable" name="vmx" />
      <feature policy="disable" name="svm" />
      <topology sockets="1" cores="4" threads="1" />
    </cpu>
    <clock offset="utc" />
    <on_poweroff>destroy</on_poweroff>
    <on_reboot>restart</on_reboot>
    <on_crash>destroy</on_crash>
    <devices>
      <disk type="file" device="disk">
        <driver name="qemu" type="qcow2" cache="none" error_policy="stop" rerror_policy="stop" discard="unmap" />
        <source file="/srv/a.qcow2" />
        <target dev="vda" bus="virtio" />
        <boot order="1" />
      </disk>
      <disk type="file" device="cdrom">
        <driver name="qemu" type="raw" cache="none" />
        <source file="/srv/b.iso" />
        <target dev="hdc" bus="ide" />
        <readonly />
        <boot order="2" />
      </disk>
      <interface type="bridge">
        <mac address="02:00:00:00:00:01" />
        <source bridge="br0" />
        <model type="virtio" />
        <mtu size="1500" />
      </interface>
      <serial type="pty">
        <target port="0" />
      </serial>
      <graphics type="vnc">
        <listen type="socket" />
      </graphics>
      <channel type="unix">
        <target type="virtio" name="org.qemu.guest_agent.0" />
      </channel>
      <memballoon model="virtio">
        <stats period="5" />
      </memballoon>
      <panic model="isa" />
    </devices>
  </domain>
  <domain type="kvm">
    <name>vmpool-5b6bd8d8-8f0c-4a7c-a9f2-8a1e6dd0c0de</name>
    <uuid>5b6bd8d8-8f0c-4a7c-a9f2-8a1e6dd0c0de</uuid>
    <title>guest</title>
    <memory unit="b">1073741824</memory>
    <currentMemory unit="b">1073741824</currentMemory>
    <vcpu placement="static" current="2">4</vcpu>
    <os>
      <type arch="x86_64">hvm</type>
    </os>
    <features>
      <acpi />
      <apic />
      <hyperv>
        <relaxed state="on" />
        <vapic state="on" />
        <spinlocks state="on" retries="8191" />
      </hyperv>
    </features>
    <cpu mode="host-model">
      <feature policy="disable" name="vmx" />
      <feature policy="disable" name="svm" />
      <topology sockets="1" cores="4" threads="1" />
    </cpu>
    <clock offset="utc">
      <timer name="hypervclock" present="yes" />
    </clock>
    <on_poweroff>destroy</on_poweroff>
    <on_reboot>restart</on_reboot>
    <on_crash>destroy</on_crash>
    <devices>
      <disk type="file" device="disk">
        <driver name="qemu" type="qcow2" cache="none" error_policy="stop" rerror_policy="stop" discard="unmap" />
        <source file="/srv/a.qcow2" />
        <target dev="vda" bus="virtio" />
        <boot order="1" />
      </disk>
      <disk type="file" device="cdrom">
        <driver name="qemu" type="raw" cache="none" />
        <source file="/srv/b.iso" />
        <target dev="hdc" bus="ide" />
        <readonly />
        <boot order="2" />
      </disk>
      <interface type="bridge">
        <mac address="02:00:00:00:00:01" />
        <source bridge="br0" />
        <model type="virtio" />
        <mtu size="1500" />
      </interface>
      <serial type="pty">
        <target port="0" />
      </serial>
      <graphics type="vnc">
        <listen type="socket" />
      </graphics>
      <channel type="unix">
        <target type="virtio" name="org.qemu.guest_agent.0" />
      </channel>
      <memballoon model="virtio">
        <stats period="5" />
      </memballoon>
      <panic model="isa" />
    </devices>
  </domain>
  <domain type="kvm">
    <name>vmpool-5b6bd8d8-8f0c-4a7c-a9f2-8a1e6dd0c0de</name>
    <uuid>5b6bd8d8-8f0c-4a7c-a9f2-8a1e6dd0c0de</uuid>
    <title>guest</title>
    <memory unit="b">1073741824</memory>
    <currentMemory unit="b">1073741824</currentMemory>
    <vcpu placement="static" current="2">4</vcpu>
    <os firmware="efi">
      <type arch="x86_64" machine="q35">hvm</type>
      <firmware>
        <feature name="secure-boot" enabled="yes" />
        <feature name="enrolled-keys" enabled="yes" />
      </firmware>
    </os>
    <features>
      <acpi />
      <apic />
    </features>
    <cpu mode="host-model">
      <feature policy="disable" name="vmx" />
      <feature policy="disable" name="svm" />
      <topology sockets="1" cores="4" threads="1" />
    </cpu>
    <clock offset="utc" />
    <on_poweroff>destroy</on_poweroff>
    <on_reboot>restart</on_reboot>
    <on_crash>destroy</on_crash>
    <devices>
      <controller type="pci" index="0" model="pcie-root" />
      <controller type="pci" model="pcie-root-port" />
      <controller type="pci" model="pcie-root-port" />
      <controller type="pci" model="pcie-root-port" />
      <controller type="pci" model="pcie-root-port" />
      <controller type="pci" model="pcie-root-port" />
      <controller type="pci" model="pcie-root-port" />
      <controller type="pci" model="pcie-root-port" />
      <controller type="pci" model="pcie-root-port" />
      <controller type="pci" model="pcie-root-port" />
      <controller type="pci" model="pcie-root-port" />
      <controller type="pci" model="pcie-root-port" />
      <controller type="pci" model="pcie-root-port" />
      <controller type="pci" model="pcie-root-port" />
      <controller type="pci" model="pcie-root-port" />
      <disk type="file" device="disk">
        <driver name="qemu" type="qcow2" cache="none" error_policy="stop" rerror_policy="stop" discard="unmap" />
        <source file="/srv/a.qcow2" />
        <target dev="vda" bus="sata" />
        <address type="drive" controller="1" bus="0" target="0" unit="0" />
        <boot order="1" />
      </disk>
      <disk type="file" device="cdrom">
        <driver name="qemu" type="raw" cache="none" />
        <source file="/srv/b.iso" />
        <target dev="hdc" bus="sata" />
        <readonly />
        <address type="drive" controller="0" bus="0" target="0" unit="0" />
        <boot order="2" />
      </disk>
      <interface type="bridge">
        <mac address="02:00:00:00:00:01" />
        <source bridge="br0" />
        <model type="virtio" />
        <mtu size="1500" />
      </interface>
      <serial type="pty">
        <target port="0" />
      </serial>
      <graphics type="vnc">
        <listen type="socket" />
      </graphics>
      <video>
        <model type="vga" />
      </video>
      <channel type="unix">
        <target type="virtio" name="org.qemu.guest_agent.0" />
      </channel>
      <memballoon model="virtio">
        <stats period="5" />
      </memballoon>
      <tpm model="tpm-crb">
        <backend type="emulator" version="2.0" persistent_state="yes" />
      </tpm>
      <panic model="isa" />
    </devices>
  </domain>
</domains>
