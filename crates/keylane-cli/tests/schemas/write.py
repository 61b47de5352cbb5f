"""Writes messages with Confluent's serializers, and what its deserializers read from them.

Usage: write.py REGISTRY_URL OUTPUT. Each line of the output is a message or a response of the registry.
samples.jsonl is such an output. Every record has the field "id", which is the name of its case.
"""
import base64, datetime as dt, decimal, importlib, json, math, pathlib, sys, tempfile, urllib.parse
import urllib.request, uuid

import grpc_tools
from confluent_kafka.schema_registry import Schema, SchemaReference, SchemaRegistryClient
from confluent_kafka.schema_registry import header_schema_id_serializer
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf import json_format
from grpc_tools import protoc

URL, OUTPUT = sys.argv[1:]
HERE = pathlib.Path(__file__).parent
TOPIC = {"subject.name.strategy.type": "TOPIC"}
client = SchemaRegistryClient({"url": URL})
lines, responses = [], {}


def in_header(payload, context, schema_id):
    """srfake leaves the GUID out of its response to a registration."""
    schema_id.guid = uuid.UUID(client.get_latest_version(f"{context.topic}-value").guid)
    return header_schema_id_serializer(payload, context, schema_id)


IN_HEADER = {**TOPIC, "schema.id.serializer": in_header}


def text(data):
    return base64.b64encode(data).decode()


def record_response(path):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    responses[path] = body = json.load(opener.open(URL + path))
    for reference in body.get("references") or []:
        subject = urllib.parse.quote(reference["subject"], safe="")
        record_response(f"/subjects/{subject}/versions/{reference['version']}")


def add(name, payload, headers, expected, key=None):
    for data in [value for _, value in headers] + ([] if headers else [payload]) + ([key] if key else []):
        is_guid = data[0] == 1
        record_response(
            f"/schemas/guids/{uuid.UUID(bytes=data[1:17])}" if is_guid
            else f"/schemas/ids/{int.from_bytes(data[1:5])}")
    lines.append({
        "name": name, "key": key and text(key), "payload": text(payload),
        "headers": [[header, text(value)] for header, value in headers], "expected": expected})


def round_trip(name, serializer, deserializer, value):
    context = SerializationContext(name, MessageField.VALUE, [])
    payload = serializer(value, context)
    return payload, context.headers, deserializer(payload, context)


def as_json(value):
    """The mapping of docs/service/schemas.md, from the values that fastavro returns."""
    match value:
        case dict():
            return {name: as_json(item) for name, item in value.items()}
        case list():
            return [as_json(item) for item in value]
        case dt.datetime() | dt.time():
            micros = value.microsecond
            unit = "microseconds" if micros % 1000 else "milliseconds" if micros else "seconds"
            return value.isoformat(timespec=unit).replace("+00:00", "Z")
        case dt.date() | uuid.UUID():
            return str(value)
        case decimal.Decimal():
            return format(value, "f")
        case bytes():
            return text(value)
        case float() if not math.isfinite(value):
            return json.dumps(value)
        case int() if abs(value) >= 2**53:
            return str(value)
    return value


def record(name, /, **fields):
    fields = [{"name": field, "type": kind} for field, kind in fields.items()]
    return {"type": "record", "name": name, "fields": fields}


def logical(kind, name, /, **more):
    return {"type": kind, "logicalType": name, **more}


def avro(name, fields, value, conf=TOPIC, references=(), key=None, by_hand=None):
    schema = Schema(json.dumps(record("Root", id="string", **fields)), "AVRO", list(references))
    serializer, deserializer = AvroSerializer(client, schema, conf=conf), AvroDeserializer(client, conf=TOPIC)
    payload, headers, read = round_trip(name, serializer, deserializer, {"id": name, **value})
    add(name, payload, headers, {**as_json(read), **(by_hand or {})}, key)


def avro_cases():
    fields = dict(
        nothing="null", yes="boolean", small="int", safe="long", big="long", low="long", half="float",
        tiny="double", nan="double", infinite="float", name="string", data="bytes",
        hash={"type": "fixed", "name": "Hash", "size": 3},
        suit={"type": "enum", "name": "Suit", "symbols": ["CLUB", "HEART"]},
        list={"type": "array", "items": ["null", "string", "long"]},
        map={"type": "map", "values": {"type": "array", "items": "int"}})
    value = dict(
        nothing=None, yes=True, small=-2**31, safe=2**53 - 1, big=2**63 - 1, low=-2**63, half=1.5,
        tiny=5e-324, nan=math.nan, infinite=-math.inf, name='é "\\\n\0 😀', data=b"\0\xff\xfe", hash=b"abc",
        suit="HEART", list=[None, "a", 7], map={"": [], 'a"b': [1, 2]})
    avro("avro-types", fields, value)
    avro("avro-guid", fields, value, IN_HEADER)

    utc = dt.timezone.utc
    fields = dict(
        price=logical("bytes", "decimal", precision=38, scale=4),
        cent=logical("bytes", "decimal", precision=9, scale=2),
        debt=logical("fixed", "decimal", name="Debt", size=8, precision=18, scale=0),
        uuid=logical("string", "uuid"), day=logical("int", "date"), early=logical("int", "date"),
        millis=logical("int", "time-millis"), micros=logical("long", "time-micros"),
        at=["null", logical("long", "timestamp-millis")], before=logical("long", "timestamp-micros"),
        local=logical("long", "local-timestamp-millis"), precise=logical("long", "local-timestamp-micros"))
    avro("avro-logical", fields, dict(
        price=decimal.Decimal("1234567890123456789012345678901234.5678"), cent=decimal.Decimal("-0.01"),
        debt=decimal.Decimal("-128"), uuid=uuid.UUID(int=2**100 + 5), day=dt.date(2024, 2, 29),
        early=dt.date(1, 1, 1), millis=dt.time(23, 59, 59, 999000), micros=dt.time(0, 0, 0, 1),
        at=dt.datetime(2027, 1, 15, 8, tzinfo=utc), before=dt.datetime(1969, 12, 31, 23, 59, 59, 5, utc),
        local=dt.datetime(2027, 1, 15, 8, 0, 0, 120000), precise=dt.datetime(9999, 12, 31, 0, 0, 0, 7)))

    # fastavro returns these as plain numbers and bytes, so their JSON is written here.
    fields = dict(
        nanos=logical("long", "timestamp-nanos"), local=logical("long", "local-timestamp-nanos"),
        span=logical("fixed", "duration", name="Span", size=12), big=logical("bytes", "big-decimal"),
        uuid=logical("fixed", "uuid", name="Id", size=16))
    span = b"".join(number.to_bytes(4, "little") for number in [1, 2, 3500])
    value = dict(nanos=10**18 + 1, local=-1, span=span, big=b"\x04\x30\x39\x06", uuid=bytes(range(16)))
    avro("avro-newer-logical", fields, value, by_hand=dict(
        nanos="2001-09-09T01:46:40.000000001Z", local="1969-12-31T23:59:59.999999999",
        span="P1M2DT3.500S", big="12.345", uuid="00010203-0405-0607-0809-0a0b0c0d0e0f"))

    tree = record("Tree", label="string", children={"type": "array", "items": "Tree"}, next=["null", "Tree"])
    leaf = {"label": "leaf", "children": [], "next": None}
    avro("avro-recursive", {"tree": tree}, {"tree": {**leaf, "children": [leaf, {**leaf, "next": leaf}]}})

    def refer(name, schema, references=()):
        client.register_schema(name, Schema(json.dumps(schema), "AVRO", list(references)))
        return SchemaReference(name, name, 1)

    city = refer("geo.City", record("geo.City", name="string"))
    address = refer("geo.Address", record("geo.Address", city="geo.City"), [city])
    avro("avro-references", {"to": "geo.Address"}, {"to": {"city": {"name": "Oslo"}}}, references=[address])

    row = record("Value", pk="int", total=logical("bytes", "decimal", precision=10, scale=2),
                 updated={"type": "long", "connect.name": "io.debezium.time.MicroTimestamp"})
    source = record("Source", connector="string", table="string", lsn=["null", "long"],
                    snapshot=[{"type": "string", "connect.name": "io.debezium.data.Enum"}, "null"])
    fields = dict(before=["null", row], after=["null", "Value"], source=source, op="string",
                  ts_ms=["null", "long"], transaction=["null", record("Block", total_order="long")])
    key = AvroSerializer(client, json.dumps(record("Key", pk="int")), conf=TOPIC)
    avro("avro-debezium", fields, dict(
        before=None, after=dict(pk=7, total=decimal.Decimal("19.90"), updated=1_800_000_000_000_000),
        source=dict(connector="postgresql", table="orders", lsn=24_023_128, snapshot="false"), op="c",
        ts_ms=1_800_000_000_123, transaction=None),
        key=key({"pk": 7}, SerializationContext("avro-debezium", MessageField.KEY)))


def protobuf_cases():
    folder = tempfile.mkdtemp()
    known = pathlib.Path(grpc_tools.__file__).parent / "_proto"
    files = ["common.proto", "order.proto"]
    assert protoc.main(["", f"-I{HERE}", f"-I{known}", f"--python_out={folder}", *files]) == 0
    sys.path.append(folder)
    shop = importlib.import_module("order_pb2")
    # A real registry returns text, while these serializers register descriptors.
    client.register_schema("common-text", Schema((HERE / files[0]).read_text(), "PROTOBUF"))
    references = [SchemaReference("common.proto", "common-text", 1)]
    as_text = client.register_schema("text", Schema((HERE / files[1]).read_text(), "PROTOBUF", references))

    url = "type.googleapis.com/"
    for name, kind, fields in [
        ("order", shop.Order, dict(
            state="PAID", lines=[{"id": "a", "unitCount": 2}, {}], shipTo={"city": "Oslo", "lines": ["x", ""]},
            totals={"net": -5, "": 0}, byPosition={"-1": {"id": "b", "unitCount": 3}}, isCash=False, priority=0,
            parent={"id": "p", "state": 9, "parent": {}}, otherName="o")),
        ("defaults", shop.Order, {}),
        ("nested", shop.Order.Line, {"unitCount": 2**32 - 1}),
        ("scalars", shop.Scalars, dict(
            a=-1, b=-2**63, c=2**32 - 1, d=2**64 - 1, e=-2**31, f=5, g=7, h=2**63, i=-7, j=-8, k=0.1,
            l="-Infinity", m=True, n="AP/+", packed=[-1, 2**62], floats=[0.5, "NaN"])),
        ("well-known", shop.WellKnown, dict(
            at="1969-12-31T23:59:59.000000001Z", took="-1.500s", extra={"a": [1.5, None, "s", {"b": True}]},
            big=2**60, empty="", mask="shipTo.city,id",
            any=[{"@type": url + "shop.common.Address", "city": "Rome"},
                 {"@type": url + "google.protobuf.Duration", "value": "2s"}])),
    ]:
        for form, conf in [("", TOPIC), ("-guid", IN_HEADER), ("-text", TOPIC)]:
            case = f"protobuf-{name}{form}"
            value = json_format.ParseDict({"id": case, **fields}, kind())
            serializer, deserializer = ProtobufSerializer(kind, client, conf), ProtobufDeserializer(kind, TOPIC)
            payload, headers, read = round_trip(case, serializer, deserializer, value)
            if form == "-text":
                payload = b"\0" + as_text.to_bytes(4) + payload[5:]
            add(case, payload, headers, json_format.MessageToDict(read))


def json_cases():
    money = {"title": "Money", "type": "object", "properties": {"cents": {"type": "integer"}}}
    client.register_schema("money", Schema(json.dumps(money), "JSON"))
    schema = {"title": "Bill", "type": "object", "properties": {"total": {"$ref": "money.json"}}}
    schema = Schema(json.dumps(schema), "JSON", [SchemaReference("money.json", "money", 1)])
    for name, conf in [("json", TOPIC), ("json-guid", IN_HEADER)]:
        serializer = JSONSerializer(schema, client, conf=conf)
        deserializer = JSONDeserializer(None, schema_registry_client=client, conf=TOPIC)
        add(name, *round_trip(name, serializer, deserializer, {"id": name, "total": {"cents": 2**63}}))


avro_cases()
protobuf_cases()
json_cases()
lines += [{"path": path, "response": body} for path, body in responses.items()]
pathlib.Path(OUTPUT).write_text("".join(json.dumps(line) + "\n" for line in lines))
