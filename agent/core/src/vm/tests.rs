//! What the owner of one VM decides, and its whole table of transitions.

use super::testing::{desired_vm, vm_id};
use super::*;
use novacron_protocol::migration::{Departure, Motion};
use novacron_protocol::vm::StopMode;
use novacron_protocol::{Generation, HostId};

/// An owner with the hypervisor and clock that it is played against.
struct Play {
    owner: Owner,
    now: Duration,
}

impl Play {
    fn new(change: impl FnOnce(&mut DesiredVm)) -> Self {
        let mut desired = desired_vm(1);
        change(&mut desired);
        let counts = Counts::settled(&desired);
        Self { owner: Owner::new(Arc::new(desired), counts, None), now: Duration::ZERO }
    }

    /// An owner whose VM runs as it should.
    fn running() -> Self {
        let mut play = Self::new(|_| {});
        play.see(Some(DomainState::On));
        assert_eq!(play.next(), None);
        play
    }

    fn see(&mut self, seen: Option<DomainState>) {
        self.owner.handle_seen(self.now, seen);
    }

    fn want(&mut self, change: impl FnOnce(&mut DesiredVm)) {
        let mut desired = (**self.owner.desired()).clone();
        desired.revision = desired.revision.next();
        change(&mut desired);
        self.owner.handle_desired(Arc::new(desired));
    }

    fn next(&mut self) -> Option<&'static str> {
        self.owner.poll_task().map(|task| task.as_str())
    }

    fn end(&mut self, outcome: Outcome) {
        self.owner.handle_outcome(self.now, outcome);
    }

    /// What the next journal entry says, as if it were on disk at once.
    fn count(&mut self) -> Option<Counts> {
        let counts = self.owner.poll_count();
        counts.inspect(|counts| self.owner.handle_counted(*counts))
    }

    /// Does `steps`, each of which must be the next and goes well.
    fn steps(&mut self, steps: &[&str]) {
        for step in steps {
            assert_eq!(self.next(), Some(*step));
            self.end(Outcome::Done);
        }
    }

    fn pass(&mut self, seconds: u64) {
        self.now += Duration::from_secs(seconds);
        self.owner.handle_timeout(self.now);
    }

    fn state(&self) -> VmState {
        self.owner.observed().state
    }
}

#[test]
fn a_new_vm_is_prepared_defined_and_started() {
    let mut play = Play::new(|_| {});
    assert_eq!(play.next(), None, "nothing is done before the hypervisor was looked at");
    play.see(None);
    play.steps(&["prepare", "define", "start"]);
    assert_eq!((play.next(), play.state()), (None, VmState::Running));
}

#[test]
fn a_vm_that_should_be_stopped_is_made_and_not_started() {
    let mut play = Play::new(|vm| vm.target = Target::Stopped);
    play.see(None);
    play.steps(&["prepare", "define"]);
    assert_eq!((play.next(), play.state()), (None, VmState::Stopped));
}

#[test]
fn a_guest_that_ignores_its_power_button_is_forced_off_after_its_grace() {
    let mut play = Play::running();
    play.want(|vm| vm.target = Target::Stopped);
    play.steps(&["shutdown"]);
    assert_eq!((play.next(), play.state()), (None, VmState::Stopping));
    play.pass(9);
    play.see(Some(DomainState::On));
    assert_eq!(play.next(), None);
    play.pass(1);
    play.steps(&["destroy"]);
    assert_eq!((play.next(), play.state()), (None, VmState::Stopped));
}

#[test]
fn a_power_button_that_cannot_be_pressed_does_not_keep_a_vm_from_stopping() {
    let mut play = Play::running();
    play.want(|vm| vm.target = Target::Stopped);
    assert_eq!(play.next(), Some("shutdown"));
    play.end(Outcome::Refused("no ACPI".to_owned()));
    assert_eq!(play.state(), VmState::Stopping);
    play.pass(10);
    play.steps(&["destroy"]);
    assert_eq!(play.state(), VmState::Stopped);
}

#[test]
fn a_step_at_which_the_hypervisor_goes_away_is_not_tried_again_at_once() {
    let mut play = Play::new(|_| {});
    play.see(None);
    play.steps(&["prepare", "define"]);
    for wait in [1, 2, 4] {
        assert_eq!(play.next(), Some("start"));
        play.end(Outcome::Unreachable);
        play.see(Some(DomainState::Off));
        assert_eq!(play.next(), None, "the VM would be made anew many times a second");
        assert_eq!(play.owner.observed().reason, UNREACHABLE);
        play.pass(wait);
        play.steps(&["prepare", "define"]);
    }
}

#[test]
fn force_does_not_wait_for_a_guest_that_was_asked_gently_before() {
    let mut play = Play::running();
    play.want(|vm| vm.target = Target::Stopped);
    play.steps(&["shutdown"]);
    play.want(|vm| vm.stop_mode = StopMode::Force);
    play.steps(&["destroy"]);
    assert_eq!(play.state(), VmState::Stopped);
}

#[test]
fn a_stop_that_is_taken_back_lets_the_guest_run_on_or_starts_it_again() {
    for off_in_time in [true, false] {
        let mut play = Play::running();
        play.want(|vm| vm.target = Target::Stopped);
        play.steps(&["shutdown"]);
        play.want(|vm| vm.target = Target::Running);
        assert_eq!(play.next(), None);
        if off_in_time {
            play.see(Some(DomainState::Off));
            play.steps(&["prepare", "define", "start"]);
        } else {
            play.pass(10);
        }
        assert_eq!((play.next(), play.state()), (None, VmState::Running));
    }
}

#[test]
fn a_removed_vm_is_halted_first_and_stays_removed() {
    let mut play = Play::running();
    play.want(|vm| (vm.target, vm.stop_mode) = (Target::Absent, StopMode::Force));
    play.steps(&["destroy", "remove"]);
    play.see(None);
    assert_eq!((play.next(), play.state()), (None, VmState::Absent));
}

#[test]
fn a_vm_that_was_never_here_is_removed_all_the_same_for_its_files() {
    let mut play = Play::new(|vm| vm.target = Target::Absent);
    play.see(None);
    play.steps(&["remove"]);
    assert_eq!((play.next(), play.state()), (None, VmState::Absent));
}

#[test]
fn a_restart_counts_when_the_vm_was_off_and_before_it_starts() {
    let mut play = Play::running();
    play.want(|vm| vm.restarts = 1);
    play.steps(&["shutdown"]);
    assert_eq!(play.owner.poll_count(), None);
    play.see(Some(DomainState::Off));
    let counts = play.owner.poll_count().unwrap();
    assert_eq!(counts.restarts, 1);
    assert_eq!((play.owner.poll_count(), play.next()), (None, None), "waits for the journal");
    assert_eq!(play.owner.observed().restarts, 0);
    play.owner.handle_counted(counts);
    play.steps(&["prepare", "define", "start"]);
    assert_eq!((play.next(), play.state()), (None, VmState::Running));
    assert_eq!(play.owner.observed().restarts, 1);
}

#[test]
fn restarts_asked_for_while_one_is_on_its_way_are_one_restart() {
    let mut play = Play::running();
    play.want(|vm| vm.restarts = 1);
    play.steps(&["shutdown"]);
    play.want(|vm| vm.restarts = 3);
    play.see(Some(DomainState::Off));
    assert_eq!(play.count().unwrap().restarts, 3);
}

#[test]
fn a_pause_supersedes_a_restart_that_has_not_begun() {
    let mut play = Play::running();
    play.want(|vm| (vm.restarts, vm.target) = (1, Target::Paused));
    play.count();
    play.steps(&["pause"]);
    assert_eq!(play.owner.observed().restarts, 1, "or the members wait for it");
    play.want(|vm| vm.target = Target::Running);
    play.steps(&["resume"]);
    assert_eq!((play.next(), play.state()), (None, VmState::Running));
}

fn errand(number: u32, task: ErrandTask) -> Option<Errand> {
    Some(Errand { number, task })
}

#[test]
fn an_errand_is_counted_before_it_begins_and_done_once() {
    let mut play = Play::running();
    play.want(|vm| vm.errand = errand(1, ErrandTask::Reset));
    let counts = play.owner.poll_count().unwrap();
    assert_eq!((counts.errands_begun, counts.errands_ended), (1, 0));
    assert_eq!(play.next(), None, "waits for the journal");
    play.owner.handle_counted(counts);
    play.steps(&["errand"]);
    assert_eq!(play.state(), VmState::Running, "until something else is known");
    play.see(Some(DomainState::On));
    assert_eq!(play.count().unwrap().errands_ended, 1);
    play.want(|vm| vm.restarts = 0);
    assert_eq!((play.count(), play.next()), (None, None));
    let observed = play.owner.observed();
    assert_eq!((observed.errands, &*observed.errand_failure), (1, ""));
}

#[test]
fn an_errand_waits_until_the_vm_is_where_it_should_be() {
    let mut play = Play::new(|_| {});
    play.see(None);
    play.want(|vm| vm.errand = errand(1, ErrandTask::TakeSnapshot("a".parse().unwrap())));
    play.steps(&["prepare", "define"]);
    play.count();
    play.steps(&["start"]);
    assert_eq!(play.count().unwrap().errands_begun, 1);
    assert_eq!(play.next(), Some("errand"));
    play.end(Outcome::Refused("no disk can hold it".to_owned()));
    play.see(Some(DomainState::On));
    let observed = play.owner.observed();
    assert_eq!((observed.errands, &*observed.errand_failure), (1, "no disk can hold it"));
    assert_eq!(observed.state, VmState::Running, "the VM itself has not failed");
}

#[test]
fn an_errand_whose_end_nobody_saw_is_not_tried_again() {
    let mut desired = desired_vm(1);
    desired.errand = errand(7, ErrandTask::Reset);
    let counts = Counts { errands_begun: 7, errands_ended: 6, ..Counts::settled(&desired) };
    let mut play = Play { owner: Owner::new(Arc::new(desired), counts, None), now: Duration::ZERO };
    play.see(Some(DomainState::On));
    play.count();
    assert_eq!(play.next(), None);
    let observed = play.owner.observed();
    assert_eq!(observed.errands, 7);
    assert!(observed.errand_failure.starts_with("interrupted"), "{}", observed.errand_failure);
}

#[test]
fn a_guest_that_took_all_of_a_change_runs_with_the_newest_revision() {
    for (whole, defined) in [(true, 2), (false, 0)] {
        let mut play = Play::running();
        play.want(|vm| vm.errand = errand(1, ErrandTask::Adjust { whole }));
        play.count();
        play.steps(&["errand"]);
        assert_eq!(play.owner.observed().defined, Generation(defined));
    }
}

#[test]
fn a_guest_that_was_reverted_has_the_hardware_that_it_had_then() {
    let mut play = Play::running();
    play.want(|vm| vm.errand = errand(1, ErrandTask::Adjust { whole: true }));
    play.count();
    play.steps(&["errand"]);
    assert_eq!(play.owner.observed().defined, Generation(2));
    play.see(Some(DomainState::On));
    play.want(|vm| vm.errand = errand(2, ErrandTask::Revert("before".parse().unwrap())));
    play.count();
    assert_eq!(play.next(), Some("errand"));
    play.end(Outcome::Reverted(Generation(1)));
    let observed = play.owner.observed();
    assert_eq!((observed.defined, &*observed.errand_failure), (Generation(1), ""));
}

#[test]
fn a_paused_guest_stays_so_until_it_is_let_go() {
    let mut play = Play::running();
    play.want(|vm| vm.target = Target::Paused);
    play.steps(&["pause"]);
    assert_eq!((play.next(), play.state()), (None, VmState::Paused));
    play.want(|vm| vm.target = Target::Running);
    play.steps(&["resume"]);
    assert_eq!((play.next(), play.state()), (None, VmState::Running));
}

#[test]
fn a_guest_has_the_time_to_power_off_that_it_was_given() {
    let mut play = Play::running();
    let mode = StopMode::Within(novacron_protocol::Millis(60_000));
    play.want(|vm| (vm.target, vm.stop_mode) = (Target::Stopped, mode));
    play.steps(&["shutdown"]);
    play.pass(59);
    assert_eq!(play.next(), None);
    play.pass(1);
    play.steps(&["destroy"]);
}

#[test]
fn a_guest_that_may_not_run_on_has_time_to_power_off_however_it_was_stopped_last() {
    let mut play = Play::running();
    // As `vm stop --force` and `vm start` leave it.
    play.want(|vm| vm.stop_mode = StopMode::Force);
    play.owner.handle_hold(Some(StopMode::Graceful));
    play.steps(&["shutdown"]);
    play.pass(9);
    assert_eq!(play.next(), None);
    play.pass(1);
    play.steps(&["destroy"]);
}

#[test]
fn what_a_guest_runs_with_is_told_by_revision() {
    let mut play = Play::new(|_| {});
    play.see(None);
    play.steps(&["prepare", "define", "start"]);
    play.want(|vm| vm.spec.memory = novacron_protocol::ByteCount::gib(1));
    let observed = play.owner.observed();
    assert_eq!((observed.defined, observed.revision), (Generation(1), Generation(2)));
}

#[test]
fn a_refused_step_fails_the_vm_until_it_works_or_something_else_is_wanted() {
    let mut play = Play::new(|_| {});
    play.see(None);
    play.steps(&["prepare"]);
    assert_eq!(play.next(), Some("define"));
    play.end(Outcome::Refused("no room".to_owned()));
    play.see(None);
    let observed = play.owner.observed();
    assert_eq!((observed.state, &*observed.reason), (VmState::Failed, "no room"));
    assert_eq!(play.next(), None, "not at once");
    play.pass(10);
    play.steps(&["prepare"]);
    assert_eq!(play.state(), VmState::Failed, "another step that works is no answer to it");
    assert_eq!(play.next(), Some("define"));
    play.end(Outcome::Refused("no room".to_owned()));
    play.see(None);
    play.pass(19);
    assert_eq!(play.next(), None, "the wait doubles");
    play.want(|vm| vm.spec.memory = novacron_protocol::ByteCount::mib(16));
    assert_eq!(play.state(), VmState::Preparing);
    assert_eq!(play.owner.observed().revision, Generation(2));
    play.steps(&["prepare", "define", "start"]);
}

#[test]
fn a_refusal_is_forgotten_when_the_hypervisor_shows_that_the_goal_is_reached() {
    let mut play = Play::new(|_| {});
    play.see(Some(DomainState::Off));
    play.steps(&["prepare", "define"]);
    assert_eq!(play.next(), Some("start"));
    play.end(Outcome::Refused("already running".to_owned()));
    play.see(Some(DomainState::On));
    assert_eq!((play.next(), play.state()), (None, VmState::Running));
    assert_eq!(play.owner.observed().reason, "");
}

#[test]
fn what_cannot_be_had_is_waited_for_and_no_failure() {
    let mut play = Play::new(|_| {});
    play.see(None);
    assert_eq!(play.next(), Some("prepare"));
    play.end(Outcome::Unavailable("no member is connected".to_owned()));
    play.see(None);
    let observed = play.owner.observed();
    assert_eq!((observed.state, &*observed.reason), (VmState::Preparing, "no member is connected"));
    play.pass(1);
    play.steps(&["prepare", "define", "start"]);
}

#[test]
fn nothing_is_guessed_or_done_while_the_hypervisor_is_away() {
    let mut play = Play::running();
    play.owner.handle_unreachable();
    play.want(|vm| vm.target = Target::Stopped);
    play.pass(1000);
    assert_eq!((play.next(), play.state()), (None, VmState::Running));
    play.see(Some(DomainState::On));
    play.steps(&["shutdown"]);
}

#[test]
fn a_guest_that_powers_itself_off_is_started_again_ever_more_slowly() {
    let mut play = Play::running();
    for wait in [1, 2, 4] {
        play.see(Some(DomainState::Off));
        let observed = play.owner.observed();
        let reason = "the guest went off, and it is started again";
        assert_eq!((observed.state, &*observed.reason), (VmState::Stopped, reason));
        play.pass(wait - 1);
        assert_eq!(play.next(), None, "after {wait} s");
        play.pass(1);
        play.steps(&["prepare", "define", "start"]);
    }
    play.see(Some(DomainState::On));
    play.pass(STEADY_AFTER.as_secs());
    play.see(Some(DomainState::Off));
    play.pass(1);
    play.steps(&["prepare", "define", "start"]);
}

/// An owner that has made room for a guest, which host 7 is about to send.
fn expecting() -> Play {
    let from = HostId::from_uuid(vm_id(7).as_uuid());
    let mut play = Play::new(|vm| vm.motion = Motion::Arriving { attempt: 1, from });
    play.see(None);
    play.steps(&["remove", "prepare"]);
    assert_eq!(play.owner.handle_arrive(from, 1), Opening::Ready);
    play
}

#[test]
fn a_guest_that_was_not_given_away_does_not_run_here_whatever_its_domain_looks_like() {
    let mut play = expecting();
    play.see(Some(DomainState::On));
    assert_eq!((play.next(), play.state()), (None, VmState::Paused));
}

#[test]
fn who_wants_to_send_a_guest_hears_why_there_is_no_room_for_it() {
    let from = HostId::from_uuid(vm_id(7).as_uuid());
    let mut play = Play::new(|vm| vm.motion = Motion::Arriving { attempt: 1, from });
    play.see(None);
    play.steps(&["remove"]);
    assert_eq!(play.next(), Some("prepare"));
    play.end(Outcome::Refused("the disk is full".to_owned()));
    assert_eq!(play.owner.handle_arrive(from, 1), Opening::Hindered("the disk is full".to_owned()));
    play.pass(FAILED_WAIT.0.as_secs());
    assert_eq!(play.owner.handle_arrive(from, 1), Opening::NotYet, "the next try may take long");
}

/// Host 7 wants to send its guest once more.
fn ask_again(play: &mut Play) {
    let from = HostId::from_uuid(vm_id(7).as_uuid());
    assert_eq!(play.owner.handle_arrive(from, 1), Opening::NotYet);
    play.see(None);
}

#[test]
fn disks_that_may_be_written_to_stay_until_their_guest_is_sent_anew() {
    let mut play = expecting();
    play.owner.handle_unreachable();
    play.see(None);
    assert_eq!(play.next(), None);
    ask_again(&mut play);
    play.steps(&["remove", "prepare"]);
}

#[test]
fn what_is_lost_of_a_guest_that_came_is_not_made_anew_to_be_stopped() {
    let mut play = Play::new(|vm| (vm.motion, vm.target) = (Motion::Landed, Target::Stopped));
    play.see(None);
    assert_eq!((play.next(), play.state()), (None, VmState::Failed));
}

#[test]
fn an_agent_that_begins_while_a_void_arrival_is_ended_does_not_say_that_it_runs() {
    let from = HostId::from_uuid(vm_id(7).as_uuid());
    let mut play = Play::new(|vm| vm.motion = Motion::Arriving { attempt: 1, from });
    play.see(Some(DomainState::Dying));
    assert_eq!((play.next(), play.state()), (None, VmState::Paused));
}

#[test]
fn a_guest_that_ran_is_not_told_as_paused_while_it_ends() {
    let mut play = Play::new(|_| {});
    play.see(Some(DomainState::On));
    play.see(Some(DomainState::Dying));
    assert_eq!((play.next(), play.state()), (None, VmState::Running));
}

#[test]
fn nothing_new_takes_the_place_of_what_came_from_another_host() {
    for in_flight in ["remove", "prepare"] {
        let mut play = expecting();
        ask_again(&mut play);
        if in_flight == "prepare" {
            play.steps(&["remove"]);
        }
        assert_eq!(play.next(), Some(in_flight));
        play.want(|vm| vm.motion = Motion::Landed);
        play.end(Outcome::Done);
        play.see(None);
        assert_eq!((play.next(), play.state()), (None, VmState::Failed), "{in_flight}");
    }
}

#[test]
fn a_guest_that_is_just_being_started_is_not_off_for_whoever_stops_it() {
    let mut play = Play::new(|_| {});
    play.see(Some(DomainState::Off));
    play.steps(&["prepare", "define"]);
    assert_eq!((play.next(), play.state()), (Some("start"), VmState::Stopped));
    play.want(|vm| vm.target = Target::Stopped);
    assert_eq!(play.state(), VmState::Stopping);
    play.end(Outcome::Done);
    play.steps(&["shutdown"]);
    play.see(Some(DomainState::Off));
    assert_eq!(play.state(), VmState::Stopped);
}

#[test]
fn who_put_a_guest_off_is_told() {
    for (ending, who) in [
        (Ending::PoweredOff, "the guest powered off"),
        (Ending::ForcedOff, "somebody on its host forced it off"),
        (Ending::Crashed, "the guest crashed"),
    ] {
        let mut play = Play::running();
        let domain = Domain { ending, ..Domain::new(play.owner.desired().id, DomainState::Off) };
        play.owner.handle_look(Some(&domain));
        play.see(Some(DomainState::Off));
        let reason = play.owner.observed().reason;
        assert!(reason.starts_with(who), "{ending:?}: {reason}");
    }
}

#[test]
fn a_guest_that_its_hypervisor_holds_is_reported_and_left_alone() {
    let mut play = Play::running();
    play.see(Some(DomainState::Held));
    assert_eq!((play.next(), play.state()), (None, VmState::Paused));
    assert!(play.owner.observed().reason.contains("a disk is full"));
}

#[test]
fn a_guest_that_somebody_else_has_paused_is_let_go_on() {
    let mut play = Play::running();
    play.see(Some(DomainState::Paused));
    play.steps(&["resume"]);
    assert_eq!((play.next(), play.state()), (None, VmState::Running));
}

#[test]
fn a_preparation_that_became_useless_is_given_up_once() {
    let mut play = Play::new(|_| {});
    play.see(None);
    assert_eq!(play.next(), Some("prepare"));
    assert!(!play.owner.poll_abandon());
    play.want(|vm| vm.target = Target::Absent);
    assert!(play.owner.poll_abandon());
    assert!(!play.owner.poll_abandon());
    play.end(Outcome::Abandoned);
    play.see(None);
    play.steps(&["remove"]);
}

#[test]
fn a_vm_that_left_the_desired_set_is_not_touched_any_more() {
    let mut play = Play::running();
    play.want(|vm| vm.target = Target::Stopped);
    play.owner.handle_left();
    assert!(play.owner.is_gone());
    assert_eq!(play.next(), None);
}

#[test]
fn a_guest_that_has_left_is_never_said_to_be_off() {
    let mut play = Play::running();
    let host = "00000000-0000-4000-8000-000000000002".parse().unwrap();
    let address = "192.0.2.2:7412".parse().unwrap();
    let to = Departure { attempt: 1, to: host, address };
    play.want(|vm| vm.motion = Motion::Leaving(to));
    play.steps(&["leave"]);
    assert_eq!(play.state(), VmState::Running);
}

#[test]
fn a_long_reason_is_cut_at_a_character() {
    let mut play = Play::new(|_| {});
    play.see(None);
    assert_eq!(play.next(), Some("prepare"));
    play.end(Outcome::Refused("ä".repeat(TEXT_LEN_MAX)));
    assert_eq!(play.owner.observed().reason, "ä".repeat(TEXT_LEN_MAX / 2));
}

#[test]
fn what_somebody_else_changed_is_told_until_the_domain_is_defined_anew() {
    let mut play = Play::new(|_| {});
    assert!(!play.owner.begin_comparison(), "nothing is known of its domain");
    play.see(Some(DomainState::On));
    let changes = ["memory", "disk"].map(str::to_owned);
    assert!(!play.owner.handle_compared(&changes), "nobody has asked for that");
    assert!(play.owner.begin_comparison() && play.owner.handle_compared(&changes));
    let seen = play.owner.observed();
    assert_eq!(seen.state, VmState::Running);
    assert!(seen.reason.contains("its definition (memory, disk)"), "{}", seen.reason);
    assert!(play.owner.begin_comparison() && !play.owner.handle_compared(&changes), "no news");

    play.want(|vm| vm.restarts += 1);
    assert!(play.owner.begin_comparison());
    play.steps(&["shutdown"]);
    assert!(!play.owner.handle_compared(&[]), "something has been done to it meanwhile");
    play.see(Some(DomainState::Off));
    play.count();
    play.steps(&["prepare", "define"]);
    assert_eq!(play.owner.observed().reason, "");
}
