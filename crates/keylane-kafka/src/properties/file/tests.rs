use super::*;
use crate::{KafkaProducer, KafkaSource};

const CLOUD: &str = r#"# Connection \
bootstrap.servers = a.example\:9092, b.example:9092
security.protocol: SASL_SSL
sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required \
    username='$ConnectionString' \
    password = "hunter2;é=\u00e9 #\\"x";

  ! Tuning
session.timeout.ms 45000
acks=1
acks=all
key.serializer=org.apache.kafka.common.serialization.StringSerializer
basic.auth.user.info={{ KEY }}:{{ SECRET }}
schema.registry.ssl.truststore.location=registry.jks
enable.auto.commit=true
"#;

fn joined<'a>(pairs: impl Iterator<Item = (&'a str, &'a str)>) -> String {
    pairs.map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join("|")
}

#[test]
fn a_cloud_file_is_translated_in_every_encoding() {
    let windows = format!("\u{feff}{}", CLOUD.replace('\n', " \r\n"));
    let encodings: [Vec<u8>; 5] = [
        CLOUD.into(),
        CLOUD.replace('\n', "\r").into(),
        windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        windows.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        windows.into(),
    ];
    let login = "sasl.mechanism=PLAIN|sasl.password=hunter2;é=é #\"x|\
                 sasl.username=$ConnectionString|security.protocol=SASL_SSL";
    for bytes in encodings {
        let path = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&path, bytes).unwrap();
        let file = ClientProperties::read(&path).unwrap();
        assert_eq!(file.servers(), Some("a.example:9092,b.example:9092"));
        assert_eq!(joined(file.consumer()), format!("{login}|session.timeout.ms=45000"));
        assert_eq!(joined(file.producer()), format!("acks=all|{login}"));
        assert_eq!(file.ignored().count(), 4);
        assert!(!format!("{file:?}").contains("hunter2"));
    }
}

#[test]
fn a_file_that_is_not_text_or_too_large_is_refused() {
    for (bytes, end) in [
        (
            b"acks=1\nsasl.password=\xe9".to_vec(),
            "line 2 is not valid text; save the file as UTF-8",
        ),
        (vec![b'#'; (4 << 20) + 1], "the file exceeds the limit of 4 MiB"),
    ] {
        let path = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&path, bytes).unwrap();
        let error = ClientProperties::read(&path).unwrap_err().to_string();
        assert!(error.ends_with(end), "{error}");
    }
}

/// A parser that compared each line with all earlier ones would take hours.
#[test]
fn a_long_file_keeps_the_last_value_of_each_property() {
    let line = |n: u32| format!("schema.registry.p{}={n}\n", n % 50_000);
    let text: String = (0..100_000).map(line).collect();
    let file = ClientProperties::parse(&text).unwrap();
    let values = file.schema_registry().map(|(_, value)| value.parse::<u32>().unwrap());
    assert_eq!((values.min(), file.ignored().count()), (Some(50_000), 50_000));
}

#[test]
fn java_settings_get_their_librdkafka_form() {
    for (text, expected) in [
        (
            "sasl.jaas.config=ScramLoginModule required username=u password=p;\n\
             sasl.mechanism=scram-sha-512",
            "sasl.mechanism=SCRAM-SHA-512|sasl.password=p|sasl.username=u",
        ),
        (r"sasl.password=a\tb\u", r"sasl.password=a\tb\u"),
        (r"client.id=\ud83d\ude00", "client.id=😀"),
        ("ssl.truststore.location=ca\nssl.truststore.type=pem", "ssl.ca.location=ca"),
        ("ssl.keystore.location=k\nssl.keystore.type=PKCS12", "ssl.keystore.location=k"),
        ("ssl.keystore.location=k.pem", "ssl.certificate.location=k.pem|ssl.key.location=k.pem"),
        (
            "ssl.truststore.certificates=-----BEGIN X-----\\\n AA \\\n BB\\\n-----END X-----",
            "ssl.ca.pem=-----BEGIN X-----\nAA\nBB\n-----END X-----\n",
        ),
        ("ssl.endpoint.identification.algorithm=", "ssl.endpoint.identification.algorithm=none"),
        ("fetch.max.wait.ms=7\nssl.protocol=TLSv1.2", "fetch.wait.max.ms=7"),
        (
            "partition.assignment.strategy=org.apache.kafka.clients.consumer.RangeAssignor",
            "partition.assignment.strategy=range",
        ),
    ] {
        assert_eq!(joined(ClientProperties::parse(text).unwrap().consumer()), expected);
    }
}

#[test]
fn errors_name_the_line_and_never_the_value() {
    for (text, expected) in [
        ("ssl.truststore.location=a.jks password=hunter2", "ssl.truststore.location: only PEM"),
        ("ssl.keystore.location=a.jks\nssl.keystore.password=hunter2", "only PKCS12 and PEM"),
        ("ssl.keystore.type=hunter2", "no such security setting"),
        ("ssl.enabled.protocols=TLSv1.3", "no such security setting"),
        ("sasl.login.callback.handler.class=hunter2", "no such security setting"),
        ("securty.protocol=hunter2", "securty.protocol: librdkafka has no such property"),
        ("hunter2==", "no such property"),
        ("hunter2.x", "expected name=value"),
        ("bootstrap.servers=h:1 sasl.password=hunter2", "expected host:port"),
        ("ssl.key.password=hunter2\\u12", "invalid \\u escape"),
        ("sasl.jaas.config=hunter2.Module required;", "only PlainLoginModule"),
        ("sasl.jaas.config=ScramLoginModule required username=u password=hunter2;", "SCRAM-SHA"),
        ("JAAS\n password='hunter2';", "must end with a backslash"),
        ("JAAS password='hunter2;", "not closed"),
        ("JAAS password=“hunter2”;", "typographic"),
        ("JAAS password='{{ hunter2 }}';", "placeholder"),
        ("JAAS password=hunter2 tokenauth=true;", "only the options"),
        ("JAAS password=hunter2; Other required;", "one login module"),
        ("JAAS password=hunter2;\nsasl.mechanism=GSSAPI", "needs sasl.mechanism=PLAIN"),
        ("JAAS password=hunter2 username=other;", "gives sasl.username a different value"),
    ] {
        let text = text.replace("JAAS", "sasl.jaas.config=PlainLoginModule required username=u");
        let error = ClientProperties::parse(&format!("sasl.username=u\r\n{text}"));
        let error = error.unwrap_err().to_string();
        assert!(error.starts_with("line 2: ") && error.contains(expected), "{text}: {error}");
        assert!(!error.contains("hunter2"), "{error}");
    }
}

#[test]
fn arguments_and_later_calls_override_the_file() {
    let file = ClientProperties::parse("bootstrap.servers=f:1\ngroup.id=f\nclient.id=f").unwrap();
    let names = ["bootstrap.servers", "group.id", "client.id"];
    let config = KafkaSource::builder("", "").properties(&file).client_config();
    assert_eq!(names.map(|name| config.get(name).unwrap()), ["f:1", "f", "f"]);
    let source = KafkaSource::builder("a:1", "a").properties(&file).set("client.id", "a");
    let config = source.client_config();
    assert_eq!(names.map(|name| config.get(name).unwrap()), ["a:1", "a", "a"]);
    let config = KafkaProducer::builder("").properties(&file).client_config().unwrap();
    assert_eq!(names.map(|name| config.get(name)), [Some("f:1"), None, Some("f")]);
}

#[test]
fn a_final_backslash_cannot_swallow_a_security_setting() {
    let error =
        syntax::entries("sasl.password=hunter2\\\nsecurity.protocol=SASL_SSL").err().unwrap();
    assert!(error.to_string().contains("line 1") && !error.to_string().contains("hunter2"));
}

#[test]
fn an_unsupported_store_is_refused_with_the_command_that_converts_it() {
    for (text, command, setting) in [
        (
            "ssl.truststore.location=/etc/ca.p12\nssl.truststore.password=hunter2",
            "`openssl pkcs12 -in /etc/ca.p12 -nokeys -out /etc/ca.p12.pem`",
            "ssl.ca.location=/etc/ca.p12.pem",
        ),
        (
            "ssl.truststore.location=ca\nssl.truststore.type=pkcs12",
            "`openssl pkcs12 -in ca -nokeys -out ca.pem`",
            "ssl.ca.location=ca.pem",
        ),
        (
            "ssl.truststore.location=it's mine.jks",
            r"`keytool -list -rfc -keystore 'it'\''s mine.jks' > 'it'\''s mine.jks.pem'`",
            "ssl.ca.location=it's mine.jks.pem",
        ),
        (
            "ssl.keystore.location=k.jks",
            "`keytool -importkeystore -srckeystore k.jks -destkeystore k.jks.p12 -deststoretype PKCS12`",
            "ssl.keystore.location=k.jks.p12",
        ),
    ] {
        let error = ClientProperties::parse(text).unwrap_err().to_string();
        assert!(error.contains(command) && error.contains(setting), "{error}");
        assert!(!error.contains("hunter2"), "{error}");
    }
}

#[test]
fn both_forms_of_an_msk_file_select_iam() {
    let library = "software.amazon.msk.auth.iam";
    let native = format!(
        "security.protocol=SASL_SSL\nsasl.mechanism=AWS_MSK_IAM\n\
         sasl.jaas.config={library}.IAMLoginModule required awsProfileName=\"shop\";\n\
         sasl.client.callback.handler.class={library}.IAMClientCallbackHandler"
    );
    let bearer = format!(
        "security.protocol=SASL_SSL\nsasl.mechanism=OAUTHBEARER\n\
         sasl.jaas.config=a.OAuthBearerLoginModule required awsProfileName=shop;\n\
         sasl.login.callback.handler.class={library}.IAMOAuthBearerLoginCallbackHandler\n\
         sasl.client.callback.handler.class={library}.IAMOAuthBearerLoginCallbackHandler"
    );
    let expected = "sasl.aws.profile=shop|sasl.mechanism=AWS_MSK_IAM|security.protocol=SASL_SSL";
    for text in [&native, &bearer, &expected.replace('|', "\n")] {
        let file = ClientProperties::parse(text).unwrap();
        assert_eq!(joined(file.producer()), expected);
        let config = KafkaSource::builder("h:1", "g").properties(&file).client_config();
        let seen = ["sasl.mechanism", "sasl.aws.profile"].map(|name| config.get(name));
        assert_eq!(seen, [Some("OAUTHBEARER"), None]);
    }
    for (from, to, expected) in [
        ("AWS_MSK_IAM", "PLAIN", "IAM needs sasl.mechanism"),
        ("awsProfileName", "awsRoleSecretAccessKey", "put keys into a profile"),
    ] {
        let error = ClientProperties::parse(&native.replace(from, to)).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}
