#compdef kubectl
_kubectl() {
    local -a answer candidates args suffix
    local line word MATCH MBEGIN MEND match mbegin mend
    # $NAME, ${NAME}, quotes and ~ in the finished words are expanded. Other uses of $, and
    # subscripts, can run a command or assign a variable.
    local safe='^([^[$()`]|[$][A-Za-z_]|[$][{][A-Za-z_][A-Za-z0-9_]*[}])*$'
    for word in "${(@)words[2,CURRENT-1]}"; do
        if [[ ! $word =~ $safe ]] || ! eval "args+=($word)" 2> /dev/null; then
            args+=("$word")
        fi
    done
    answer=("${(@f)$(command kubectl __complete "${args[@]}" "$words[CURRENT]" 2> /dev/null)}")
    for line in "${(@)answer[1,-2]}"; do
        line=${line//:/\\:}
        candidates+=("${line/$'\t'/:}")
    done
    [[ $PREFIX == -*=* ]] && compset -P 1 '*='
    local -i directive=${answer[-1]#:}
    (( directive & 2 )) && suffix=(-S '')
    _describe kubectl candidates "${suffix[@]}" || { (( directive & 4 )) || _files }
}
compdef _kubectl kubectl
if [[ $funcstack[1] == _kubectl ]]; then
    _kubectl
fi
