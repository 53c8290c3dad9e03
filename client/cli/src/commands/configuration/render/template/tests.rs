use super::*;

fn render(source: &str) -> Result<String, Error> {
    let keys: [(&str, &[u8]); 9] = [
        ("json", b"[true,null]"),
        ("flag", b"false\n"),
        ("workers", b"4"),
        ("huge", b"99999999999999"),
        ("binary", b"\xff"),
        ("port", b"\xef\xbb\xbf8080\r\n"),
        ("settings", b"\xef\xbb\xbf{\r\n\"a\": 1\r\n}\r\n"),
        ("wide", b"\xff\xfe8\x000\0\r\0\n\0"),
        ("ids", br#"{"a": [12345678901234567890123, -9223372036854775809, 1.5], "b\\": "\"12345678901234567890123"}"#),
    ];
    let mut templates = Templates::load(&[]).unwrap();
    templates.add("t".to_owned(), source)?;
    templates.0.get_template("t")?.render(new_context(keys.into_iter().map(|(name, value)| (name.as_bytes(), value))))
}

#[track_caller]
fn assert_renders(cases: &[(&str, &str)]) {
    for (source, expected) in cases {
        assert_eq!(render(source).map_err(|error| error.to_string()).as_deref(), Ok(*expected), "{source}");
    }
}

#[track_caller]
fn assert_fails(source: &str, expected: &str) {
    let error = render(source).unwrap_err().to_string();
    assert!(error.contains(expected), "{source:.200}: {error}");
}

#[test]
fn bool_reads_the_usual_words_and_refuses_the_rest() {
    assert_renders(&[
        ("{{ ['true', 'Yes', 'ON', '1', 1, true] | map('bool') | unique | list }}", "[true]"),
        ("{{ [keys.flag, 'No', 'off', '0', 0, false] | map('bool') | unique | list }}", "[false]"),
    ]);
    for value in ["''", "'flase'", "2", "none", "[]"] {
        assert_fails(&format!("{{{{ {value} | bool }}}}"), "`bool` expects");
    }
}

#[test]
fn the_text_false_is_false_in_every_condition() {
    for condition in [
        "keys.flag",
        "keys['flag']",
        "keys.get('flag')",
        "keys.flag | upper",
        "(keys.flag)",
        "keys.missing | default('false')",
        "keys.flag and true",
        "true and (keys.missing or keys.flag)",
        "not not keys.flag",
        "(keys.flag if true else 1)",
    ] {
        assert_renders(&[
            (&format!("é{{% if {condition} %}}yes{{% elif {condition}-%}} yes{{% else %}}no{{% endif %}}"), "éno"),
            (
                &format!("{{% macro m() %}}{{{{ ['yes' if {condition} else 'no'][0] }}}}{{% endmacro %}}{{{{ m() }}}}"),
                "no",
            ),
            (&format!("{{% for it in [1] if {condition} %}}yes{{% else %}}no{{% endfor %}}"), "no"),
        ]);
    }
    assert_renders(&[
        ("{% set on = keys.flag and keys.workers %}{{ on }} {{ keys.flag and true }}", "false false"),
        ("{% set ns = namespace() %}{% set ns.on = keys.flag and 1 %}{{ ns.on }}", "false"),
        ("{{ keys.workers and 'a' }}{{ '' | trim and 'b' }}{{ 'c' if keys.missing else 'd' }}", "ad"),
        ("{{ [keys.flag, '', 'a'] | select | join }} {{ [keys.flag, 'a'] | reject | join }}", "a false"),
        ("{{ [keys] | selectattr('flag') | list }} {{ [keys] | rejectattr('flag') | list | length }}", "[] 1"),
    ]);
}

#[test]
fn the_text_false_stays_text_elsewhere() {
    assert_renders(&[
        ("{{ keys.flag or 'true' }} {{ keys.flag | length }}", "false 5"),
        ("{% if keys.flag == 'false' and (keys.flag or 'x') == 'false' and keys.flag is string %}a{% endif %}", "a"),
        ("{% if '0' and keys.workers and 'x' not in keys.flag %}a{% endif %}", "a"),
        ("{% raw %}{% if a > 1 %}{% endraw %}{# a > 1 #}{{ 'a > 1' }}", "{% if a > 1 %}a > 1"),
    ]);
}

#[test]
fn text_is_not_ordered_against_a_number() {
    for expression in [
        "keys.workers > 100",
        "100<=keys.workers",
        "1 < keys.workers < 9",
        "not (keys.workers ~ '') >= 1 + 1",
        "keys.workers is lt 5",
        "[keys.workers] | select('>', 100) | list",
        "[keys.workers, 100] | max",
    ] {
        assert_fails(&format!("\n{{{{ {expression} }}}}"), "add `| int` or `| float` (in t:2)");
    }
    assert_renders(&[
        ("{{keys.workers|int>100}} {{- 1 < keys.workers | int <= 4 }} {{ 1 < 5 < 3 }}", "falsetrue false"),
        ("{{ not(1 + 2) * 2 >= (7) }} {{ (1 < 2) > (2 < 1) }} {{ -1 < 0 and '>' > '<' }}", "true true true"),
        (
            "{% set ns = namespace() %}{% set ns.a=1<2 %}{% set ns.b = not keys.flag %}{{ ns.a }} {{ ns.b }}",
            "true true",
        ),
    ]);
}

#[test]
fn fromjson_never_rounds_an_integer() {
    let too_long = format!("{{% set it = '[1, {}]' | fromjson %}}", "9".repeat(40));
    assert_renders(&[
        ("{{ (keys.ids | fromjson).a }}", "[12345678901234567890123, -9223372036854775809, 1.5]"),
        (r"{{ (keys.ids | fromjson)['b\\'] }}", "\"12345678901234567890123"),
        ("{{ '18446744073709551616' | fromjson + 1 }}", "18446744073709551617"),
        (&format!("{too_long}{{{{ it[0] }}}}"), "1"),
    ]);
    assert_fails(&format!("{too_long}{{{{ it[1] }}}}"), "more than 128 bits");
    assert_fails(&format!("{too_long}{{{{ it }}}}"), "more than 128 bits");
}

#[test]
fn methods_and_quoting_are_available() {
    assert_renders(&[
        ("{% for name, value in {'a': 'b,c'}.items() %}{{ name }}{{ value.split(',') }}{% endfor %}", r#"a["b", "c"]"#),
        ("{{ keys.get('missing', 'a').startswith('a') }}", "true"),
        ("{{ 'a $(b)' | quote }} {{ '' | quote }} {{ 80 | quote }}", "'a $(b)' '' 80"),
    ]);
}

#[test]
fn a_value_loses_its_byte_order_mark() {
    assert_renders(&[("{{ keys.port }} {{ keys.wide | int }} {{ (keys.settings | fromjson).a }}", "8080 80 1")]);
}

#[test]
fn a_template_cannot_overflow_the_stack() {
    let elifs = |count| format!("{{% if 0 %}}{}{{% else %}}a{{% endif %}}", "{% elif keys.flag %}".repeat(count));
    assert_fails(&elifs(10_000), "are chained");
    for link in ["a ~ ", "not ", "-", "a if b else ", "(", "[a, ", "a | upper > "] {
        assert_fails(&format!("{{{{ {} a }}}}", link.repeat(30_000)), "are chained");
    }
    let looped = |statement: &str| {
        format!("{{% set ns = namespace(a=[]) %}}{{% for i in range(2000) %}}{{% set {statement} %}}{{% endfor %}}")
    };
    for nested in ["[ns.a]", "ns.a, 1", "{'a': ns.a}", "dict(a=ns.a)", "[] + [ns.a] if true else 1"] {
        assert_fails(&looped(&format!("ns.a = {nested}")), "levels deep");
    }
    assert_fails(&looped("ns.a = [ns]"), "cannot contain itself");

    // Length alone is no problem.
    assert_renders(&[
        (&elifs(200).repeat(6), "aaaaaa"),
        (&format!("{{{{ [{}] | length }}}}", "(1, 2), ".repeat(2_000)), "2000"),
        (&(looped("ns.a = ns.a + [i]") + "{{ ns.a | last }}"), "1999"),
        (&(looped("ns.a = (ns.a + [i])[-2:]") + "{{ ns.a }} {{ ns.a is sequence }}"), "[1998, 1999] true"),
    ]);
}

#[test]
fn checks_cost_fuel_by_their_work() {
    let mut templates = Templates::load(&[]).unwrap();
    templates.0.set_fuel(Some(100_000));
    let mut render_loop = |body: &str| {
        let start = "{% set ns = namespace(a=[]) %}{% set all = range(2000) | list %}{% for i in all[:500] %}";
        templates.add("t".to_owned(), &[start, body, "{% endfor %}"].concat())?;
        templates.0.get_template("t")?.render(Value::UNDEFINED)
    };
    for body in ["{% if all %}{% endif %}", "{% set x = all | last %}", "{% set ns.a = [[i]] + ns.a + [[i]] %}"] {
        assert_eq!(render_loop(body).map_err(|error| error.to_string()), Ok(String::new()), "{body}");
    }
    for body in ["{% set ns.a = [ns.a, ns.a] %}", "{% set ns.a = ns.a | chain([[i]]) %}"] {
        assert_eq!(render_loop(body).unwrap_err().kind(), ErrorKind::OutOfFuel, "{body}");
    }
}

#[test]
fn a_template_prints_json_literals_and_may_test_for_a_key() {
    for (source, expected) in [
        ("{% for it in keys.json | fromjson %}{{ it }} {% endfor %}\n", "true null "),
        ("{{ keys.json | fromjson }}", "[true, null]"),
        ("{{ '80\n' | int + 1 }} {{ '0.5\r\n' | float }}", "81 0.5"),
        ("{{ [1] | tojson(indent=1) }}", "[\n 1\n]"),
        ("{% if keys.missing %}a{% elif keys.json %}b{% endif %}", "b"),
        ("{{ keys.missing is defined }} {{ keys.missing | default('a') | tojson }}", "false \"a\""),
        ("{{ [keys.missing, '1'] | select | map('fromjson') | join }}", "1"),
        ("{{ ('a' if keys.missing) | upper }}{{ '<' | e }}", "&lt;"),
    ] {
        assert_eq!(render(source).unwrap(), expected, "{source}");
    }
}

#[test]
fn no_filter_hides_a_missing_key() {
    let others =
        "count length items list map('upper') select reject selectattr('a') rejectattr('a') fromjson bool quote"
            .split(' ');
    let filtered = CHECKED_FILTERS.split(' ').chain(others).map(|filter| format!("keys.missing | {filter}"));
    let nested = [
        "keys.missing",
        "[keys.missing]",
        "{'a': [keys.missing]} | tojson",
        "[1, 2] | join(keys.missing)",
        "[keys.missing] | last",
        "keys.get('a', keys.missing)",
        "keys.missing > 1",
    ];
    for expression in filtered.chain(nested.map(str::to_owned)) {
        assert!(render(&format!("{{{{ {expression} }}}}")).is_err(), "{expression}");
    }
}

#[test]
fn a_hostile_value_is_an_error() {
    assert!(render("{{ keys.binary }}").is_err());
    assert_fails("{{ ('{:' ~ keys.huge ~ '}').format('a') }}", "use the filter `format`");
    for filter in ["indent(n)", "tojson(n)", "tojson(indent=n)", "slice(n)", "batch(n, 0)"] {
        assert!(render(&format!("{{% set n = keys.huge | int %}}{{{{ [1] | {filter} }}}}")).is_err(), "{filter}");
    }
}
