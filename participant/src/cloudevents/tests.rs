use bytes::Bytes;
use synod_proto::ids::UnixMillis;

use super::SourceOptions;
use super::wire::*;
use crate::inbox::{DEFECT_HEADER, Delivery};

fn message(headers: &[(&str, &[u8])]) -> BrokerMessage {
    BrokerMessage {
        origin: "events".into(),
        headers: headers
            .iter()
            .map(|&(name, value)| (name.into(), value.into()))
            .collect(),
        body: Some(Bytes::new()),
        placeholder_id: "placeholder".into(),
        ..BrokerMessage::default()
    }
}

fn decoded(message: BrokerMessage) -> Delivery {
    decode(message, &SourceOptions::default().route_by_message_topic())
}

fn pairs<'a>(headers: impl IntoIterator<Item = (&'a String, &'a String)>) -> Vec<(&'a str, &'a str)> {
    headers
        .into_iter()
        .map(|(name, value)| (&**name, &**value))
        .collect()
}

fn delivery(key: &'static [u8]) -> Delivery {
    Delivery::new("urn:synod:1", "7", "orders.placed")
        .with_key(key)
        .with_headers([(CONTENT_TYPE.into(), "text/plain".into())].into())
        .with_time(Some(UnixMillis(1_700_000_000_120)))
}

fn encode(prefix: &str, delivery: &Delivery) -> Vec<(String, String)> {
    let mut headers = Vec::new();
    super::wire::encode(prefix, delivery, |name, value| {
        headers.push((name.into(), value.into()));
    });
    headers
}

#[test]
fn attributes_are_string_headers() {
    let headers = encode("ce-", &delivery(b"alice"));
    assert_eq!(
        pairs(headers.iter().map(|(name, value)| (name, value))),
        [
            ("content-type", "text/plain"),
            ("ce-specversion", "1.0"),
            ("ce-id", "7"),
            ("ce-source", "urn:synod:1"),
            ("ce-type", "orders.placed"),
            ("ce-synodtopic", "orders.placed"),
            ("ce-time", "2023-11-14T22:13:20.120Z"),
            ("ce-partitionkey", "alice"),
        ]
    );
}

#[test]
fn delivery_survives_a_round_trip_with_any_key() {
    for key in [&b"alice"[..], b"", b"\0\0\0\x07", b"\xff\xfe", b"a %20"] {
        let mut received = message(&[("id", b"7")]);
        let attributes = encode("ce_", &delivery(key)).into_iter();
        received
            .headers
            .extend(attributes.map(|(name, value)| (name, value.into())));
        assert_eq!(decoded(received), delivery(key));
    }
}

#[test]
fn trace_context_is_an_attribute_and_a_header_that_takes_precedence() {
    let mut traced = delivery(b"");
    traced.headers = [
        ("traceparent".into(), "a".into()),
        ("tracestate".into(), "b".into()),
    ]
    .into();
    let attributes = encode("ce_", &traced);
    assert_eq!(
        pairs(attributes[9..].iter().map(|(name, value)| (name, value))),
        [("ce_traceparent", "a"), ("ce_tracestate", "b")]
    );
    let restored = [("traceparent", "a"), ("tracestate", "b")];
    let replaced = [
        ("ce-traceparent", "a"),
        ("ce-tracestate", "b"),
        ("traceparent", "c"),
    ];
    for (header, expected) in [
        (None, &restored[..]),
        (Some("a"), &restored),
        (Some("c"), &replaced),
    ] {
        let mut received = message(&[("id", b"7"), ("ce_traceparent", b"a"), ("ce_tracestate", b"b")]);
        received
            .headers
            .extend(header.map(|value| ("traceparent".into(), value.into())));
        assert_eq!(pairs(&decoded(received).headers), expected);
    }
}

#[test]
fn id_is_the_first_that_is_present_and_the_source_defaults_to_the_origin() {
    let (default, cap) = (
        SourceOptions::default(),
        SourceOptions::default().id_header("cap-msg-id"),
    );
    for (options, headers, message_id, id) in [
        (&default, &[("ce_id", &b"a"[..]), ("id", b"b")][..], "c", "a"),
        (&default, &[("ce_id", b"stale"), ("Ce-Id", b"a")], "", "a"),
        (&default, &[("ce_id", b""), ("id", b"b")], "c", "c"),
        (&default, &[("id", b"b"), ("id", b"last")], "", "last"),
        (&cap, &[("Cap-Msg-Id", b"a"), ("ce_id", b"b")], "c", "a"),
        (&cap, &[("id", b"b")], "", "placeholder"),
    ] {
        let message_id = Some(message_id.into());
        let delivery = decode(
            BrokerMessage {
                message_id,
                ..message(headers)
            },
            options,
        );
        assert_eq!((&*delivery.source, &*delivery.id), ("events", id));
        assert_eq!(delivery.headers.contains_key(DEFECT_HEADER), id == "placeholder");
    }
}

#[test]
fn structured_event_has_only_the_attributes_of_its_body() {
    let structured = |body: String| {
        let content_type = (
            "Content-Type",
            &b"application/cloudevents+json; charset=UTF-8"[..],
        );
        let headers = [("ce_id", &b"stale"[..]), ("ce_subject", b"stale"), content_type];
        decoded(BrokerMessage {
            body: Some(body.into()),
            ..message(&headers)
        })
    };
    let vendor = r#""datacontenttype": "application/vnd.order+json""#;
    for (members, data) in [
        (r#""data": {"n": 1e3}"#.to_owned(), r#"{"n": 1e3}"#),
        (r#""data": "12""#.into(), r#""12""#),
        (
            r#""datacontenttype": "text/plain", "data": "a\"b""#.into(),
            "a\"b",
        ),
        (format!(r#"{vendor}, "data": {{"n":1}}"#), r#"{"n":1}"#),
        (format!(r#"{vendor}, "data": "{{\"n\":1}}""#), r#"{"n":1}"#),
        (
            format!(r#"{vendor}, "data_base64": "eyJuIjoxfQ==""#),
            r#"{"n":1}"#,
        ),
        (r#""subject": null"#.into(), ""),
    ] {
        let event = structured(format!(
            r#"{{"id": "1", "source": "shop", "type": "placed", {members}}}"#
        ));
        assert_eq!(
            (&*event.id, &*event.source, event.event_type(), event.subject()),
            ("1", "shop", "placed", None)
        );
        assert_eq!(event.body, data);
    }
    for body in [
        "",
        "[]",
        r#"{"source": "shop"}"#,
        r#"{"id": "1", "data_base64": "?"}"#,
    ] {
        let event = structured(body.into());
        assert!(
            event.id == "placeholder" && event.headers.contains_key(DEFECT_HEADER),
            "{event:?}"
        );
    }
}

#[test]
fn unusable_identity_is_a_defect_and_keeps_its_headers() {
    let long = [b'x'; 256];
    for (headers, cause) in [
        (&[][..], "has no id"),
        (&[("ce_id", &long[..])], "id has 256 bytes"),
        (&[("ce_id", b"a\0")], "id is not UTF-8 text without NUL"),
        (&[("id", b"\xff")], "id is not UTF-8"),
        (&[("ce_id", b"a"), ("ce_source", &long)], "source has 256 bytes"),
    ] {
        let delivery = decoded(message(headers));
        assert_eq!((&*delivery.source, &*delivery.id), ("events", "placeholder"));
        assert!(delivery.headers[DEFECT_HEADER].contains(cause), "{delivery:?}");
        assert_eq!(delivery.headers.len(), headers.len() + 1, "{delivery:?}");
    }
}

#[test]
fn overlong_key_is_a_defect_and_is_kept_in_a_header() {
    let key = "k".repeat(513);
    let delivery = decoded(BrokerMessage {
        key: Some(key.clone().into()),
        ..message(&[("id", b"a")])
    });
    assert_eq!((&*delivery.id, delivery.key.len()), ("a", 512));
    assert_eq!(delivery.headers[KEY_HEADER], key);
    assert!(delivery.headers[DEFECT_HEADER].contains("key has 513 bytes"));
}

#[test]
fn time_is_rfc_3339_or_absent() {
    for (text, time) in [
        ("1970-01-01T01:00:01.2345+01:00", Some(UnixMillis(1234))),
        ("0001-01-01T00:00:00Z", None),
        ("2023-11-14T22:13:20", None),
        ("yesterday", None),
    ] {
        let delivery = decoded(message(&[("id", b"a"), ("ce_time", text.as_bytes())]));
        assert_eq!(delivery.time, time, "{text}");
        assert_eq!(delivery.headers.contains_key("ce-time"), time.is_none());
    }
    assert_eq!(decoded(message(&[("id", b"a")])).time, None);
}

#[test]
fn foreign_headers_are_kept_but_not_trusted() {
    let headers: [(_, &[u8]); 4] = [
        ("id", b"a"),
        ("synod-defect", b"x"),
        ("raw", b"\xff"),
        ("a\0", b"b"),
    ];
    let delivery = decoded(BrokerMessage {
        body: None,
        ..message(&headers)
    });
    assert_eq!(
        pairs(&delivery.headers),
        [
            ("a\u{fffd}", "b"),
            ("raw-bin", "/w=="),
            ("synod-tombstone", "true"),
            ("x-synod-defect", "x"),
        ]
    );
}

#[test]
fn topic_is_the_origin_unless_the_source_routes_an_outboxs_message_by_its_own() {
    let by_topic = SourceOptions::default().route_by_message_topic();
    for (options, source, published, topic) in [
        (&SourceOptions::default(), "urn:synod:1", "orders", "events"),
        (&by_topic, "urn:synod:1", "orders", "orders"),
        (&by_topic, "urn:synod:1", "", "events"),
        (&by_topic, "urn:synod:1", "a\0", "events"),
        (&by_topic, "shop", "orders", "events"),
    ] {
        let headers = [
            ("id", "a"),
            ("ce_source", source),
            ("ce_type", "placed"),
            ("ce_synodtopic", published),
        ];
        let delivery = decode(
            message(&headers.map(|(name, value)| (name, value.as_bytes()))),
            options,
        );
        assert_eq!((&*delivery.topic, delivery.event_type()), (topic, "placed"));
    }
}

#[test]
#[cfg(feature = "inbox-route")]
fn http_header_is_unquoted_and_then_percent_decoded_once() {
    for (sent, expected) in [
        ("order%2017", "order 17"),
        (r#""order 17""#, "order 17"),
        (r#""say \"%2541\" \\""#, r#"say "%41" \"#),
        ("%22order%22", r#""order""#),
        (r#"""#, r#"""#),
    ] {
        let decoded = super::wire::decode_header_value(sent.as_bytes());
        assert_eq!(decoded, expected.as_bytes(), "{sent}");
    }
}
