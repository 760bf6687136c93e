//! Maelstrom nodes that only need a shell.

/// Returns the command for a node. n2 forwards requests to n1, and the others run `on_request`.
pub(crate) fn shell_node(on_request: &str) -> String {
    let script = r#"
        tail='[,}]*'
        field() { rest=${line#*\"$1\":}; eval "$1=${rest%%$tail}"; }
        reply() { echo '{"src":"n{id}","dest":"'$src'","body":{"in_reply_to":'$msg_id,$1'}}'; }
        ok() { reply '"type":"'$type'_ok"'$1; }
        error() { reply '"type":"error","code":'$1; }
        while read -r line; do
            field type; field src; field msg_id
            case ${type}{id} in
                init?) ok;;
                *2) echo "${line%n2*}n1${line#*n2}";;
                *) field key; ON_REQUEST;;
            esac
        done"#;
    shlex::try_join(["sh", "-c", &script.replace("ON_REQUEST", on_request)]).unwrap()
}

pub(crate) const SHELL_STORE: &str = r#"
    eval old=\$key$key
    case $type$old in
        read | cas) error 20;;
        read*) ok ',"value":'$old;;
        write*) field value; eval key$key=$value; ok;;
        cas*) field from; field to
            if [ $old = $from ]; then eval key$key=$to; ok; else error 22; fi;;
    esac"#;
