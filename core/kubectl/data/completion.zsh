#compdef kubectl
_kubectl() {
    local -a answer candidates
    local line
    answer=("${(@f)$(command kubectl __complete "${(@)words[2,CURRENT]}" 2> /dev/null)}")
    for line in "${(@)answer[1,-2]}"; do
        line=${line//:/\\:}
        candidates+=("${line/$'\t'/:}")
    done
    [[ $PREFIX == -*=* ]] && compset -P 1 '*='
    _describe kubectl candidates || { [[ $answer[-1] == :0 ]] && _files }
}
compdef _kubectl kubectl
if [[ $funcstack[1] == _kubectl ]]; then
    _kubectl
fi
