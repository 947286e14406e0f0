# Each script prints AREA|ITEM|VALUE. This one describes its own process.
exec 2>/dev/null
tr '\0' '\n' </proc/$$/environ | sed 's/=/|/; s/^/env|/'
grep -E '^(Umask|Uid|Gid|Groups|NoNewPrivs)' /proc/$$/status | sed 's/:\s*/|/; s/^/process|/'
grep -E '^(Cap|Seccomp|SigBlk|SigIgn|Speculation|Cpus_allowed_list)' /proc/$$/status |
    sed 's/:\s*/|/; s/^/kernel|/'
for f in oom_score_adj personality; do echo "kernel|$f|$(cat /proc/$$/$f)"; done
echo "process|id maps|$(awk '{print $1, $2 ? "other" : 0, $3}' /proc/$$/uid_map /proc/$$/gid_map | xargs)"
echo "process|directory|$(pwd) $(stat -c '%a %u:%g' .)"
echo "process|descriptors|$(ls /proc/self/fd | xargs)"
echo "process|leads|$(awk '{print "group", $1 == $5, "session", $1 == $6, "terminal", $7 != 0}' /proc/$$/stat)"
for n in 0 1 2; do echo "process|fd $n|$(stat -L -c '%F %a %u:%g' /proc/$$/fd/$n)"; done
echo "process|reopens stdout|$( (: >>/proc/$$/fd/1) && echo yes)"
sed -nE 's/^Max (.{22})(.*)/limit|\1|\2/p' /proc/$$/limits
