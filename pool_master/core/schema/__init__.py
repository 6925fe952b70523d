"""The definitions of fields, API methods, classes and events.

It also has the records of a plain VM and its disks, which clients use too.
"""
