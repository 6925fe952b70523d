"""The device_config of SRs in an LVM volume group: of one host, or on a shared LUN."""

from abc import abstractmethod
from typing import Final

from shared.limits.names import host_and_port, is_device, is_store_name
from shared.storage.drivers.device_config import DeviceConfig
from shared.storage.luns import (
    CHAP_PASSWORD,
    CHAP_SECRET,
    CHAP_USER,
    CLEAR_KEYS,
    ERASE,
    SCSI_ID,
    SHARED_GROUP_PREFIX,
    TARGET,
    TARGET_IQN,
    LunAddress,
    LunError,
    LunFault,
    lun_address,
)
from shared.xenapi.errors import InvalidValue

# The prefix of XenServer's keys with which a host authenticates the target.
_MUTUAL_CHAP: Final = "incoming_chap"


class LvmConfig(DeviceConfig):
    """The keys `vg` and `device`, for a volume group of one host."""

    def validate(self) -> None:
        """Check the name of the volume group, and the devices from which it is created."""
        self._check("vg", is_valid=is_store_name(self.volume_group))
        for device in self.values.get("device", "/dev/any").split(","):
            self._check("device", is_valid=is_device(device))

    @property
    def volume_group(self) -> str:
        """The name of the volume group, or "" if it is not known."""
        return self._get("vg")

    @property
    def location(self) -> str:
        """The directory of the volume group's devices."""
        return f"/dev/{self.volume_group}" if self.volume_group else ""


class LunConfig(LvmConfig):
    """XenServer's keys for a volume group on a LUN that all hosts share."""

    def validate(self) -> None:
        """Check that the keys identify one LUN, and that `erase` names that LUN."""
        address, advice = self.probe_address(), "SR.probe lists the possible values"
        if address.portals and not address.targets:
            raise LunError(LunFault.NO_TARGET_NAME, f"device_config has no {TARGET_IQN}; {advice}")
        if not address.scsi_id:
            raise LunError(LunFault.UNKNOWN_LUN, f"device_config has no {SCSI_ID}; {advice}")
        if self.values.get(ERASE, address.scsi_id) != address.scsi_id:
            raise InvalidValue(ERASE, f"must be the SCSI id of the LUN, {address.scsi_id}")
        self._check(CLEAR_KEYS, is_valid=self.values.get(CLEAR_KEYS, "true") == "true")

    def probe_address(self) -> LunAddress:
        """Return the address of the LUN, which may still lack the target's name and the SCSI id.

        Raises:
            InvalidValue: a key is invalid, or is not supported for the SR type.
            LunError: an iSCSI SR has no portal.
        """
        address = lun_address(self.values)
        if CHAP_PASSWORD in self.values:
            raise InvalidValue(CHAP_PASSWORD, "must not be stored in the event log")
        if any(value and key.startswith(_MUTUAL_CHAP) for key, value in self.values.items()):
            raise InvalidValue(f"{_MUTUAL_CHAP}user", "mutual CHAP is not supported")
        self._check_transport(address)
        if bool(address.chap_user) != bool(self._get(CHAP_SECRET)):
            raise InvalidValue(CHAP_USER, f"give both {CHAP_USER} and {CHAP_PASSWORD}, or neither")
        return address

    @abstractmethod
    def _check_transport(self, address: LunAddress) -> None:
        """Check the keys that say how hosts reach the LUN."""

    @property
    def volume_group(self) -> str:
        """The name that is derived from the SR's UUID."""
        return f"{SHARED_GROUP_PREFIX}{self.sr_uuid}" if self.sr_uuid else ""

    @property
    def servers(self) -> tuple[str, ...]:
        """The portals of the iSCSI target, if there is one."""
        return tuple(host_and_port(portal)[0] for portal in lun_address(self.values).portals)


class IscsiConfig(LunConfig):
    """A LUN that needs an iSCSI login."""

    def _check_transport(self, address: LunAddress) -> None:
        if not address.portals:
            raise LunError(
                LunFault.NO_PORTAL, f"device_config has no {TARGET}: give the SAN's address"
            )


class HbaConfig(LunConfig):
    """A Fibre Channel or SAS LUN, which the machine already sees."""

    def _check_transport(self, address: LunAddress) -> None:
        del address
        for key in (TARGET, TARGET_IQN, CHAP_USER):
            self._check(key, is_valid=not self._get(key))
