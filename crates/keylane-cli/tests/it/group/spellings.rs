//! Consistency across commands: `--config` and the spelling of options.

use super::*;

#[test]
fn a_settings_file_or_variables_are_enough_for_every_command() {
    if member::is_this_process() {
        return member::serve();
    }
    let shell = &Shell::new();
    let member = log_member(shell, "a", "g", &["broken".into()]);
    let address = member.address.replace("127.0.0.1", "0.0.0.0");
    let settings = "topic = 'a'\ndead_letter_topic = 'dead'\nlog.folder = 'a'\nto = 'unrelated'";
    let admin = format!("admin = {{ address = '{address}', token_file = 'token' }}");
    std::fs::write(shell.path("f.toml"), format!("{settings}\n{admin}")).unwrap();
    let run = |command: &str| shell.json(&format!("{command} --config f.toml"));
    assert_eq!(run("status")[0]["address"], member.address);
    for (options, variable) in
        [("", "KEYLANE_FORWARD_CONFIG"), ("--env-prefix HOOKS", "HOOKS_CONFIG")]
    {
        let output =
            shell.command(&format!("rules list {options}")).env(variable, "f.toml").output();
        assert!(output.as_ref().unwrap().status.success(), "{output:?}");
    }
    for (options, variable) in [
        ("--config f.toml", "KEYLANE_ADMIN_TOKEN"),
        (&flags(&[&member.address]), "KEYLANE_FORWARD_CONFIG"),
    ] {
        let output =
            shell.command(&format!("rules list {options}")).env(variable, "wrong").output();
        assert!(output.as_ref().unwrap().status.success(), "{output:?}");
    }
    shell.fails("status --config missing.toml", 2, "missing.toml");

    for scope in ["--key k", "--tenant acme"] {
        run(&format!("pause {scope}"));
        shell.fails("resume --all --config f.toml", 1, "still paused by rule pause-");
        run(&format!("resume {scope}"));
        shell.fails(&format!("resume {scope} --config f.toml"), 1, "no rule pauses it");
    }
    for scope in ["--tenant acme", "--partition a/0"] {
        run(&format!("pause {scope}"));
    }
    for (command, status) in [
        ("release", 1),
        ("resume --all --dry-run", 1),
        ("resume --tenant acme", 0),
        ("resume --all", 1),
    ] {
        shell.fails(&format!("{command} --config f.toml"), status, "still paused");
    }
    run("resume --partition a/0");
    until("the key is blocked", || run("blocked").pop().filter(|it| it["state"] == "backing_off"));
    for command in [
        "seek --partition a/0 --to now --skip",
        "rules add dead_letter --key k --until 2h",
        "rules add skip --key k --until +1d",
        "limit rate_limit 5/s --timeout 1d",
    ] {
        run(&format!("{command} --dry-run"));
    }
    shell.fails("limit concurrency 100000 --dry-run --config f.toml", 1, "at most 1000 calls");
    run("unblock dead_letter --key broken");
    until("the letter is stored", || {
        run("status").pop().filter(|it| it["counters"]["dead_lettered"] == 1)
    });
    drop(member);

    for (options, letters) in
        [("--partition a/0 --until now", 1), ("--partition b/0", 0), ("--topic a", 0)]
    {
        assert_eq!(run(&format!("dead-letters list {options}")).len(), letters, "{options}");
    }
    run("log append --input token");
    assert_eq!(run("analyze")[0]["messages"], 3);
    assert_eq!(run("log check")[0]["clean"], true);
}

#[test]
fn a_rule_until_the_end_spares_a_topic_that_was_recreated_while_no_member_ran() {
    if member::is_this_process() {
        return member::serve();
    }
    let (shell, endpoints) = (&Shell::new(), vec!["acme".to_owned(); 100]);
    let finished = |member: &Member| {
        until("the topic is finished", || {
            let status = shell.json(&format!("status {}", flags(&[&member.address]))).pop();
            status.filter(|it| it["partitions"][0]["committed"] == 200)
        })
    };
    let member = log_member(shell, "a", "g", &endpoints);
    finished(&member);
    shell.run(
        &format!("rules add skip --tenant of-acme --until end {}", flags(&[&member.address])),
        0,
    );
    drop(member);
    std::fs::remove_dir_all(shell.path("a")).unwrap();
    let status = finished(&log_member(shell, "a", "g", &endpoints));
    assert_eq!(status["rules"][0]["action"], "skip");
    assert_fields(&status["counters"], json!({"succeeded": 200, "skipped": 0}));
}
