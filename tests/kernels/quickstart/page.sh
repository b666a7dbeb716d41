# shellcheck shell=bash
# Extracts the files and commands of docs/tutorials/quickstart.md.

# Prints the lines of the code blocks of one language in one section.
blocks() { # HEADING LANGUAGE
    awk -v heading="## $1" -v fence="\`\`\`$2" '
        /^```/ { inside = ($0 == fence); next }
        /^## / { wanted = ($0 == heading) }
        wanted && inside' "$root/docs/tutorials/quickstart.md"
}

# Prints a section's commands, each preceded by the machine that the comment `# on MACHINE` above it names.
commands() { # HEADING
    blocks "$1" sh | awk '/^# on / { machine = $3; next } NF { sub(/ +# .*/, ""); print machine, $0 }'
}
