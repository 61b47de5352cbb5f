//! `keylane log append`.

use std::fs::File;
use std::io::Write;

use keylane_log::Log;
use serde_json::json;

use crate::Shell;
use crate::scenario::read_all;

/// Returns each stored message as `key=payload`, partition by partition.
fn stored(shell: &Shell) -> Vec<String> {
    let text = |bytes: Option<&[u8]>| String::from_utf8_lossy(bytes.unwrap_or(b"-")).into_owned();
    let messages = read_all(&mut Log::open(shell.path("log")).unwrap(), "t");
    messages.iter().map(|it| format!("{}={}", text(it.key()), text(it.payload()))).collect()
}

#[test]
fn csv_rows_become_json_and_lines_stay_as_they_are() {
    let shell = Shell::new();
    std::fs::write(shell.path("a.csv"), "User;Note;\r\nzoë;\"a \"\"b\"\"\n\";\r\n;007;\r\n")
        .unwrap();
    let csv = "log append log --topic t --partitions 1 --input a.csv --key user";
    assert_eq!(shell.json(csv), [json!({ "topic": "t", "appended": 2 })]);
    std::fs::write(shell.path("lines"), "\u{feff}{\"a\": {\"b\": 7}}\r\n\n{\"a\":{\"b\":\"x\"}}")
        .unwrap();
    for option in ["--key-field /a/b", ""] {
        let mut command = shell.command(&format!("log append log --topic t {option}"));
        let output = command.stdin(File::open(shell.path("lines")).unwrap()).output().unwrap();
        assert_eq!(output.stdout, b"appended 2 messages to t\n");
    }
    let expected = [
        r#"zoë={"User":"zoë","Note":"a \"b\"\n"}"#,
        r#"-={"User":"","Note":"007"}"#,
        r#"7={"a": {"b": 7}}"#,
        r#"x={"a":{"b":"x"}}"#,
        r#"-={"a": {"b": 7}}"#,
        r#"-={"a":{"b":"x"}}"#,
    ];
    assert_eq!(stored(&shell), expected);
}

fn appended(input: &[u8], options: &str) -> Vec<String> {
    let shell = Shell::new();
    std::fs::write(shell.path("input"), input).unwrap();
    shell.run(&format!("log append log --topic t --partitions 1 --input input {options}"), 0);
    stored(&shell)
}

#[test]
fn a_numeric_key_keeps_every_digit() {
    let keys = ["98765432109876543210", "98765432109876543211", "1.10", "-7"];
    let lines = keys.map(|key| format!(r#"{{"id": {key}, "a/b": [0, {key}]}}"#));
    let expected: Vec<_> =
        keys.iter().zip(&lines).map(|(key, line)| format!("{key}={line}")).collect();
    for field in ["id", "/a~1b/1"] {
        assert_eq!(
            appended(lines.join("\n").as_bytes(), &format!("--key-field {field}")),
            expected
        );
    }
}

#[test]
fn lines_may_be_utf_16_or_gzip() {
    // The text is longer than any buffer, so that characters span their boundaries.
    let lines: Vec<_> = (0..3_000).map(|n| format!("{{\"id\":\"\u{1f600}{n}\"}}")).collect();
    let text = format!("\u{feff}{}\r\n", lines.join("\r\n"));
    let little: Vec<_> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let big: Vec<_> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(text.as_bytes()).unwrap();
    let expected: Vec<_> = lines.iter().map(|line| format!("-={line}")).collect();
    for input in [little, big, gzip.finish().unwrap()] {
        assert_eq!(appended(&input, ""), expected);
        assert_eq!(appended(&input, "--key-field id")[7], format!("\u{1f600}7={}", lines[7]));
    }
}

#[test]
fn invalid_input_names_its_line_and_appends_nothing() {
    let shell = Shell::new();
    let cases: [(&[u8], _, _, _); 11] = [
        (b"a\rb\r", "", 3, "line 1: the lines end with CR alone"),
        (b"a\nZo\xeb\n", "", 3, "line 2: not valid text"),
        (b"a\0\n\0", "", 3, "line 1: not valid text"),
        (b"\xff\xfea\0\0\xd8\n\0", "", 3, "not valid UTF-16LE"),
        (b"{\"k\": 1}\n", "--key k", 2, "use --key-field k"),
        (b"k,v\na,1\nb\n", "--key k", 3, "(line 3); nothing was appended"),
        (b"k,v\na,1\nb,\xff\n", "--key k", 3, "row 2 is not UTF-8"),
        (b"k,v,v\na,1,2\n", "--key k", 2, "several columns \"v\""),
        (b"{\"k\":1}\n{}\n", "--key-field k", 3, "line 2: the field \"k\" is missing"),
        (b"{\"k\":1}\n{\n", "--key-field k", 3, "line 2: invalid JSON"),
        (b"a\n", "--partitions 2", 3, "has 4 queues"),
    ];
    for (input, options, status, error) in cases {
        std::fs::write(shell.path("input"), input).unwrap();
        shell.fails(&format!("log append log --topic t --input input {options}"), status, error);
    }
    assert_eq!(stored(&shell), [""; 0]);
}

#[test]
fn a_bad_last_row_appends_nothing_however_much_larger_the_messages_are_than_the_input() {
    let shell = Shell::new();
    // Each message repeats the long name, so these rows become 40 MB and 300 MB.
    let csv = |rows| format!("k,{}\r\n{}", "n".repeat(1_000), "a,1\r\n".repeat(rows));
    let command = "log append log --topic t --input input --key k";
    for rows in [40_000, 300_000] {
        std::fs::write(shell.path("input"), csv(rows) + "bad\r\n").unwrap();
        shell.fails(command, 3, &format!("(line {}); nothing was appended", rows + 2));
    }
    std::fs::write(shell.path("input"), csv(40_000)).unwrap();
    shell.run(command, 0);
    assert_eq!(stored(&shell).len(), 40_000);
}

#[test]
fn input_above_the_atomic_size_is_appended_in_parts() {
    let shell = Shell::new();
    let lines = format!("{}\n", "x".repeat((1 << 20) - 1)).repeat(32);
    let command = "log append log --topic t --input input";
    std::fs::write(shell.path("input"), format!("{}\0", &lines[1..])).unwrap();
    shell.fails(command, 3, "line 33: not valid text; convert the input to UTF-8; nothing was");
    std::fs::write(shell.path("input"), format!("{lines}y\n\0")).unwrap();
    shell.fails(command, 3, "; the first 32 messages were appended");
    std::fs::write(shell.path("input"), format!("{lines}y\n")).unwrap();
    assert_eq!(shell.json(command)[0]["appended"], 33);
    assert_eq!(stored(&shell).len(), 65);
}

#[test]
fn lines_without_a_key_keep_their_order_in_one_partition() {
    let shell = Shell::new();
    let lines: Vec<_> = (0..20).map(|n| format!(r#"{{"id":{},"step":{n}}}"#, n % 5)).collect();
    for half in lines.chunks(10) {
        std::fs::write(shell.path("input"), half.join("\n")).unwrap();
        shell.run("log append log --topic t --input input", 0);
    }
    assert_eq!(stored(&shell), Vec::from_iter(lines.iter().map(|line| format!("-={line}"))));
}
