//! Tokens that Keylane renews by itself. The broker ends a session when its token expires.

use keylane_kafka::{ClientProperties, KafkaProducer, Record};
use keylane_source::{Source, SourceStatus};

use super::{Stage, token_for};
use crate::member::Member;

fn join(stage: &Stage, file: &str) -> (KafkaProducer, Member) {
    let file = ClientProperties::parse(file).unwrap();
    let producer = stage.producer(&[]).properties(&file).build().unwrap();
    (producer, Member::joined(stage.source(&[]).properties(&file), 1))
}

fn pass_one(stage: &Stage, producer: &KafkaProducer, member: &mut Member) {
    let before = member.count();
    producer.send(Record::to(&stage.broker.topic).payload(b"hello")).unwrap();
    member.until("it is read", |it| it.count() > before);
    member.until("it is healthy", |it| matches!(it.source.status(), SourceStatus::Working));
}

fn await_problem(member: &mut Member, text: &str) {
    member.until(text, |it| match it.source.status() {
        SourceStatus::Trouble(error) => error.to_string().contains(text),
        _ => false,
    });
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_LOGIN"]
fn a_token_file_is_read_again_after_its_token_has_expired() {
    let stage = Stage::new("token-file", "KEYLANE_KAFKA_LOGIN");
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("token");
    std::fs::write(&path, token_for(30)).unwrap();
    let file =
        format!("security.protocol=SASL_SSL\nsasl.oauthbearer.token.file={}", path.display());
    let (producer, mut member) = join(&stage, &file);
    pass_one(&stage, &producer, &mut member);
    await_problem(&mut member, "invalid_token");
    std::fs::remove_file(&path).unwrap();
    await_problem(&mut member, "no token for the login: sasl.oauthbearer.token.file");
    std::fs::write(&path, token_for(600)).unwrap();
    pass_one(&stage, &producer, &mut member);
}

/// The broker checks each signature against the secret `secret-of-ID`, lists the ids that it has
/// accepted, and ends their sessions after three seconds.
#[cfg(feature = "msk-iam")]
#[test]
#[ignore = "needs KEYLANE_KAFKA_LOGIN"]
fn iam_tokens_are_sent_and_renewed() {
    use keylane_harness::required;

    let stage = Stage::new("iam", "KEYLANE_KAFKA_LOGIN");
    let folder = required("KEYLANE_KAFKA_KEYTABS");
    let config = required("AWS_CONFIG_FILE");
    // Otherwise missing credentials would lead to a request outside this machine.
    let is_off = required("AWS_EC2_METADATA_DISABLED");
    assert_eq!(is_off, "true");
    let (keys, logins) = (format!("{folder}/aws-keys"), format!("{folder}/iam-logins"));
    // Credentials that last five seconds from each request.
    let script = format!(
        r#"id=$(cat '{keys}') || exit 1
        python3 -c "import json, sys, time; print(json.dumps(dict(Version=1, AccessKeyId=sys.argv[1], \
        SecretAccessKey='secret-of-' + sys.argv[1], SessionToken='a/b+c=', \
        Expiration=time.strftime('%Y-%m-%dT%H:%M:%SZ', time.gmtime(time.time() + 5)))))" "$id""#
    );
    std::fs::write(format!("{keys}.sh"), script).unwrap();
    std::fs::write(config, format!("[profile shop]\ncredential_process = sh {keys}.sh\n")).unwrap();
    std::fs::write(&keys, "FIRST").unwrap();
    let library = "software.amazon.msk.auth.iam";
    let file = format!(
        "security.protocol=SASL_SSL\nsasl.mechanism=AWS_MSK_IAM\nsasl.aws.region=eu-west-1\n\
         sasl.jaas.config={library}.IAMLoginModule required awsProfileName=\"shop\";\n\
         sasl.client.callback.handler.class={library}.IAMClientCallbackHandler"
    );
    let (producer, mut member) = join(&stage, &file);
    pass_one(&stage, &producer, &mut member);
    std::fs::remove_file(&keys).unwrap();
    await_problem(&mut member, "no token for the login: IAM: no AWS credentials");
    std::fs::write(&keys, "SECOND").unwrap();
    let has = |id| std::fs::read_to_string(&logins).unwrap().contains(id);
    member.until("the broker has the new credentials", |_| has("SECOND"));
    assert!(has("FIRST"));
    pass_one(&stage, &producer, &mut member);
}
