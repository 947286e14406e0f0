<?xml version="1.0" encoding="UTF-8"?>
<testsuites name="nextest-run" tests="4" skipped="0" failures="3" errors="0" uuid="f09062cc-4a7f-43d2-babe-5381a62a7056" timestamp="2026-12-29T17:24:21.710+00:00" time="6.048">
    <testsuite name="sample" tests="4" skipped="0" errors="0" failures="3">
        <testcase name="a::passes" classname="sample" timestamp="2026-12-29T17:24:21.711+00:00" time="0.027"/>
        <testcase name="a::fails" classname="sample" timestamp="2026-12-29T17:24:21.713+00:00" time="0.037">
            <failure message="thread &apos;a::fails&apos; (27244) panicked at src/lib.rs:1:64" type="test failure with exit code 101">thread &apos;a::fails&apos; (27244) panicked at src/lib.rs:1:64:
&lt;testcase name=&quot;x&quot;&gt; &amp;amp;
note: run with `RUST_BACKTRACE=1` environment variable to display a backtrace</failure>
            <system-out>
running 1 test
test a::fails ... FAILED

failures:

failures:
    a::fails

test result: FAILED. 0 passed; 1 failed; 0 ignored; 0 measured; 3 filtered out; finished in 0.01s

</system-out>
            <system-err>
thread &apos;a::fails&apos; (27244) panicked at src/lib.rs:1:64:
&lt;testcase name=&quot;x&quot;&gt; &amp;amp;
note: run with `RUST_BACKTRACE=1` environment variable to display a backtrace
</system-err>
        </testcase>
        <testcase name="b::aborts" classname="sample" timestamp="2026-12-29T17:24:21.738+00:00" time="0.027">
            <failure message="process aborted with signal 6 (SIGABRT)" type="test abort">process aborted with signal 6 (SIGABRT)</failure>
            <system-out>
running 1 test
</system-out>
            <system-err></system-err>
        </testcase>
        <testcase name="b::hangs" classname="sample" timestamp="2026-12-29T17:24:21.755+00:00" time="6.002">
            <failure type="test timeout"/>
            <system-out>
running 1 test
</system-out>
            <system-err></system-err>
        </testcase>
    </testsuite>
</testsuites>
