//! Runs the decision on all combinations of its inputs.

use super::*;

const URL: &str = "s3://bucket/own";

fn successor(cluster: u128) -> Successor {
    let addr = "node1:4002".to_owned();
    Successor { cluster, addr }
}

fn vary<T: Clone>(all: &[Facts], values: &[T], set: fn(&mut Facts, T)) -> Vec<Facts> {
    let with = |facts: &Facts, value: &T| {
        let mut facts = facts.clone();
        set(&mut facts, value.clone());
        facts
    };
    let varied = |facts| values.iter().map(move |value| with(facts, value));
    all.iter().flat_map(varied).collect()
}

fn all_facts() -> Vec<Facts> {
    let flags = [Flags::Join, Flags::Found, Flags::AwaitInit];
    let directories = [Directory::Empty, Directory::Unwritten, Directory::Written];
    let stop = Order::Stop(successor(1));
    let orders = [Order::None, Order::Init, stop, Order::Resume(1)];
    let [first, second] = [1, 2].map(|id| Peers::Successor(successor(id)));
    let peers = [Peers::Nothing, Peers::Cluster, first, second];
    let newer = |selection: Option<&str>| {
        Archive::Ahead(NewerCommits {
            own_index: 5,
            index: 25,
            time: "2027-01-08T09:00:00Z".to_owned(),
            selection: selection.map(str::to_owned),
        })
    };
    let archives = [
        Archive::Unread,
        Archive::Unreadable("403".to_owned()),
        Archive::Empty,
        Archive::Used(URL.to_owned()),
        newer(None),
        newer(Some("--timeline 2")),
    ];
    let sources = (0..8).map(|bits| SourceArchive {
        url: URL.to_owned(),
        is_own: bits & 1 != 0,
        is_written: bits & 2 != 0,
        is_purpose_clear: bits & 4 != 0,
    });
    let sources = Vec::from_iter(sources.map(Some).chain([None]));
    let all = vary(&[Facts::default()], &flags, |it, to| it.flags = to);
    let all = vary(&all, &directories, |it, to| it.directory = to);
    let all = vary(&all, &orders, |it, to| it.order = to);
    let all = vary(&all, &peers, |it, to| it.peers = to);
    let all = vary(&all, &archives, |it, to| it.archive = to);
    vary(&all, &sources, |it, to| it.source = to)
}

/// The first rule that `decision` breaks.
fn violation(facts: &Facts, decision: &Decision) -> Option<&'static str> {
    let has_data = facts.directory != Directory::Empty;
    let restores_own = facts.source.as_ref().is_some_and(|source| source.is_own);
    let archive_is_safe = match facts.archive {
        Archive::Empty => true,
        Archive::Used(_) => restores_own,
        Archive::Unread | Archive::Unreadable(_) | Archive::Ahead(_) => false,
    };
    let is_near_data = has_data || facts.peers != Peers::Nothing || !archive_is_safe;
    let is_guess = (facts.source.iter()).any(|it| it.is_written || !it.is_purpose_clear);
    let is_asked = facts.flags == Flags::Found && facts.order != Order::Init;
    let is_resumed = |cluster| facts.order == Order::Resume(cluster);
    let is_superseded = has_data
        && (matches!(facts.order, Order::Stop(_))
            || matches!(&facts.peers, Peers::Successor(it) if !is_resumed(it.cluster)));
    let may_be_behind = facts.directory == Directory::Unwritten
        && matches!(facts.archive, Archive::Unread | Archive::Ahead(_));
    let remedy = decision.reason().map(Reason::remedy);
    let ends_alone = matches!(
        decision.reason(),
        Some(Reason::Reading | Reason::Unreadable(_))
    );
    let (founds, resumes) = (*decision == Decision::Found, *decision == Decision::Resume);
    let rules = [
        (founds && is_near_data, "starts empty beside data"),
        (founds && (is_guess || !is_asked), "founds unasked"),
        (resumes && !has_data, "serves without data"),
        (has_data && *decision == Decision::Join, "gives up its data"),
        (
            is_superseded != matches!(decision, Decision::Refuse(_)),
            "does not stop exactly for a successor",
        ),
        (resumes && may_be_behind, "writes behind its archive"),
        (
            has_data && !resumes && !is_superseded && !may_be_behind,
            "stops production",
        ),
        (
            remedy.is_some_and(|remedy| !remedy.contains("`wallaby ") && !ends_alone),
            "names no way forward",
        ),
    ];
    rules.into_iter().find(|rule| rule.0).map(|rule| rule.1)
}

fn first_violation(decide: impl Fn(&Facts) -> Decision) -> Option<(&'static str, Facts)> {
    let mut all = all_facts().into_iter();
    all.find_map(|facts| Some((violation(&facts, &decide(&facts))?, facts)))
}

#[test]
fn no_combination_of_facts_breaks_a_rule() {
    assert_eq!(all_facts().len(), 7776);
    assert_eq!(first_violation(decide), None);
}

/// Each fault is a decision that overlooks one fact.
#[test]
fn rules_find_the_faults_that_they_are_for() {
    let overlooks_successor: fn(&mut Facts) = |facts| {
        if facts.directory != Directory::Empty {
            facts.peers = Peers::Nothing;
        }
    };
    let overlooks_newer_commits: fn(&mut Facts) = |facts| {
        if facts.directory != Directory::Empty {
            facts.archive = Archive::Empty;
        }
    };
    let overlooks_named_databases: fn(&mut Facts) = |facts| {
        if facts.source.is_some() && matches!(facts.archive, Archive::Used(_)) {
            facts.archive = Archive::Empty;
        }
    };
    for (fault, expected) in [
        (overlooks_successor, "does not stop exactly for a successor"),
        (overlooks_newer_commits, "writes behind its archive"),
        (overlooks_named_databases, "starts empty beside data"),
    ] {
        let faulty = |facts: &Facts| {
            let mut facts = facts.clone();
            fault(&mut facts);
            decide(&facts)
        };
        assert_eq!(first_violation(faulty).unwrap().0, expected);
    }
}
