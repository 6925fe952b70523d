"""An appliance gets its OVF properties, or the import names them. No message has a value."""

import pytest
from defusedxml.ElementTree import fromstring

from pool_master.core.rules.hardware.ovf_environment import environment_document
from pool_master.shell.transfers.ovf import OvfError, OvfVm
from pool_master.shell.transfers.ovf_properties import with_properties
from pool_master.shell.transfers.ovf_reader import read_ovf
from shared.xenapi.errors import InvalidValue
from tests.support.ovf import ovf

SET = 'ovf:userConfigurable="true"'
COLLECTION = f"""<DeploymentOptionSection><Configuration ovf:id="big"/></DeploymentOptionSection>
<VirtualSystemCollection><ProductSection><Property ovf:key="dns" {SET}/></ProductSection>"""
PRODUCT = f"""<ProductSection ovf:class="vami" ovf:instance="gw"><Property ovf:key="ip" {SET}/>
</ProductSection><ProductSection>
<Property ovf:key="password" ovf:password="true" ovf:qualifiers="MinLen(8),MaxLen(9)" {SET}/>
<Property ovf:key="ssh" ovf:type="boolean" ovf:value="False" {SET}/>
<Property ovf:key="port" ovf:type="uint16" ovf:value="22" {SET}/>
<Property ovf:key="mode" ovf:qualifiers='ValueMap{{"a b", "c"}}' ovf:value="c" {SET}/>
<Property ovf:key="resolver" ovf:value="${{dns}}"/>
<Property ovf:key="threads" ovf:value="1"><Value ovf:configuration="big" ovf:value="8"/></Property>
</ProductSection>"""


def imported(given: dict[str, str], transport: str = "com.vmware.guestInfo iso") -> OvfVm:
    text = ovf(before=COLLECTION, after=PRODUCT).decode()
    text = text.replace("</Envelope>", "</VirtualSystemCollection></Envelope>")
    text = text.replace(
        "<VirtualHardwareSection", f'<VirtualHardwareSection transport="{transport}"'
    )
    return with_properties(read_ovf(text.encode()), given)[0]


def test_the_guest_gets_the_given_values_and_the_defaults() -> None:
    given = {"dns": "192.0.2.1", "password": "<\"'&>\n ü1", "mode": "a b", "ssh": "true"}
    vm = imported(given)
    space = "{http://schemas.dmtf.org/ovf/environment/1}"
    elements = fromstring(environment_document(dict(vm.environment))).iter(f"{space}Property")
    assert {x.get(f"{space}key"): x.get(f"{space}value") for x in elements} == given | {
        "vami.ip.gw": "",
        "ssh": "True",
        "port": "22",
        "resolver": "192.0.2.1",
        "threads": "8",
    }
    assert vm.left_out == ("values for the OVF properties vami.ip.gw",)


def test_properties_that_the_guest_cannot_read_are_named_or_refused() -> None:
    vm = imported({}, "com.vmware.guestInfo")
    assert not vm.environment
    assert vm.left_out[0].startswith("the OVF properties dns, vami.ip.gw, password")
    with pytest.raises(OvfError, match="not from a CD"):
        imported({"dns": "192.0.2.1"}, "com.vmware.guestInfo")


@pytest.mark.parametrize(
    ("key", "value", "cause"),
    [
        ("hunter2", "", "offers dns, vami.ip.gw, password"),
        ("threads", "2", "cannot be set"),
        ("password", "hunter2", "at least 8"),
        ("password", "hunter2hunter2", "at most 9"),
        ("ssh", "hunter2", "true or false"),
        ("port", "65536", "from 0 to 65535"),
        ("mode", "hunter2", "one of a b, c"),
    ],
)
def test_a_value_that_the_file_forbids_is_refused(key: str, value: str, cause: str) -> None:
    with pytest.raises(OvfError, match=cause) as raised:
        imported({key: value})
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize("value", ["hunter2\x1b", "hunter2" + "&" * 200_000], ids=len)
def test_a_value_that_does_not_fit_the_document_is_refused(value: str) -> None:
    with pytest.raises(InvalidValue) as raised:
        environment_document({"password": value})
    assert "hunter2" not in str(raised.value.description)
