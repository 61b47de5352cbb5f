//! Subscriptions: what is accepted.

use keylane_rocketmq::{Config, RocketMqSource};

#[test]
fn sql_is_not_taken_for_a_tag() {
    let source =
        |filter| RocketMqSource::new(Config::new(["127.0.0.1:1"], "g").subscribe("t", filter));
    for sql in [
        "amount > 100 AND TAGS = 'paid'",
        "amount>100",
        "a<>-1",
        "a = b",
        "region='eu'",
        "urgent=TRUE",
        "a is not null",
        "TAGS in('a','b')",
        "a BETWEEN 1 AND 3",
        "a STARTSWITH 'x'",
        "paid || amount >= 5",
    ] {
        let error = source(sql).expect_err(sql);
        assert!(error.is_configuration() && error.to_string().contains("subscribe_sql"), "{error}");
    }
    for tags in ["a || b", "sign in", "cash and carry", "new->paid", "1->2", "region=eu", "已支付"]
    {
        source(tags).expect(tags);
    }
}
