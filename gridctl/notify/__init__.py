"""Send incident notifications.

`config` has the receivers, `schedule` decides what is due, `messages` formats it and `send` delivers it.
An incident gets one notification however many symptoms it has; an acknowledgement stops it on all receivers.
"""
