"""Client of a Kvorum cluster.

>>> import kvorum
>>> def example() -> None:
...     with kvorum.connect("127.0.0.1:7401") as client:
...         bucket = client.bucket("default")
...         bucket.put(b"greeting", b"hello")
...         read = bucket.get(b"greeting")
...         print(read.values)
...         bucket.put(b"greeting", b"hello again", context=read.context)

See :mod:`kvorum.aio` for the asyncio API, :mod:`kvorum.errors` for exceptions, and ``protocol/README.md`` for the wire format.
"""

from kvorum import aio, errors
from kvorum.aio import put_item
from kvorum.client import Bucket, Client, Lease, Watch, connect
from kvorum.endpoint import Endpoint, Identity
from kvorum.errors import (
    ConditionFailed,
    ConnectError,
    KvorumError,
    LeaseHeld,
    LeaseLost,
    NoAnswer,
    ProtocolError,
    RequestError,
)
from kvorum.lock import DefaultRetention, Lock, Retention, RetentionMode
from kvorum.messages import (
    ADMIN,
    READ,
    UNLOCK,
    WRITE,
    Add,
    Assign,
    BucketDescription,
    BucketSettings,
    Clear,
    CounterValue,
    Decrement,
    Dot,
    FieldChange,
    Fields,
    GetDone,
    Grant,
    Increment,
    JoinedField,
    KeyVersion,
    ListDone,
    ListedToken,
    ListItem,
    MapValue,
    MergedDone,
    MergeRule,
    OpenUpload,
    OtherValue,
    PrefixGrant,
    PutDone,
    PutItem,
    Quota,
    RegisterValue,
    Remove,
    SetValue,
    UpdateDone,
    Version,
    Versioning,
    draw_operation,
)
from kvorum.routing import Place, Topology
from kvorum.session import Session
from kvorum.watch import WatchEvent

__all__ = [
    "ADMIN",
    "READ",
    "UNLOCK",
    "WRITE",
    "Add",
    "Assign",
    "Bucket",
    "BucketDescription",
    "BucketSettings",
    "Clear",
    "Client",
    "ConditionFailed",
    "ConnectError",
    "CounterValue",
    "Decrement",
    "DefaultRetention",
    "Dot",
    "Endpoint",
    "FieldChange",
    "Fields",
    "GetDone",
    "Grant",
    "Identity",
    "Increment",
    "JoinedField",
    "KeyVersion",
    "KvorumError",
    "Lease",
    "LeaseHeld",
    "LeaseLost",
    "ListDone",
    "ListItem",
    "ListedToken",
    "Lock",
    "MapValue",
    "MergeRule",
    "MergedDone",
    "NoAnswer",
    "OpenUpload",
    "OtherValue",
    "Place",
    "PrefixGrant",
    "ProtocolError",
    "PutDone",
    "PutItem",
    "Quota",
    "RegisterValue",
    "Remove",
    "RequestError",
    "Retention",
    "RetentionMode",
    "Session",
    "SetValue",
    "Topology",
    "UpdateDone",
    "Version",
    "Versioning",
    "Watch",
    "WatchEvent",
    "aio",
    "connect",
    "draw_operation",
    "errors",
    "put_item",
]
