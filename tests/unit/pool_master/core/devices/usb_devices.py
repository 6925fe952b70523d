"""A USB device that hosts report."""

from shared.protocol.usb import UsbDevice

KEY = UsbDevice(path="1-2", vendor_id="1050", product_id="0407", product="Key")
