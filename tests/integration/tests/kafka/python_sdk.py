"""Applies the official CloudEvents SDK to a message, which the Rust test carries over the real transport.

python_sdk.py http|kafka read HEADERS BODY     prints the event's attributes and data
python_sdk.py http|kafka binary|structured ID  prints the headers and the body of a new event
"""

import json
import sys

from cloudevents.core.bindings import http, kafka
from cloudevents.core.v1.event import CloudEvent

transport, mode, *arguments = sys.argv[1:]
if mode == "read":
    headers, body = json.loads(arguments[0]), arguments[1].encode()
    if transport == "http":
        event = http.from_http_event(http.HTTPMessage(headers, body))
    else:
        encoded = {name: value.encode() for name, value in headers.items()}
        event = kafka.from_kafka_event(kafka.KafkaMessage(encoded, None, body))
    print(json.dumps({**event.get_attributes(), "data": event.get_data()}, default=str))
else:
    attributes = {"id": arguments[0], "source": "/shop", "type": "booked", "subject": "seat 7", "partitionkey": "a"}
    event = CloudEvent({**attributes, "datacontenttype": "application/json"}, {"seat": 7})
    message = getattr(http if transport == "http" else kafka, f"to_{mode}_event")(event)
    body = message.body if transport == "http" else message.value
    print(json.dumps([message.headers, body], default=bytes.decode))
