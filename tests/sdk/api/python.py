"""Prints the public API of the package in ./src, without importing it."""

import griffe


def print_module(module):
    print(f"module {module.path}")
    for name in sorted(module.exports):
        print_member(module[name], "    ")
    for name, member in sorted(module.members.items()):
        if not name.startswith("_") and not member.is_alias and member.is_module:
            print_module(member)


def print_member(member, indent):
    if member.is_class:
        print_decorators(member, indent)
        print(f"{indent}class {generic_name(member)}({', '.join(map(str, member.bases))})")
        for name, child in sorted(member.all_members.items()):
            if not name.startswith("_") or name.endswith("__"):
                print_member(child, indent + "    ")
    elif member.is_function:
        keyword = "async def" if "async" in member.labels else "def"
        for overload in member.overloads or [member]:
            print_decorators(overload, indent)
            print(f"{indent}{keyword} {overload.signature(return_type=True, name=generic_name(overload))}")
    else:
        annotation = f": {member.annotation}" if member.annotation else ""
        # An instance's attribute has the value of some expression in its constructor.
        is_constant = member.value is not None and "instance-attribute" not in member.labels
        value = f" = {member.value}" if is_constant else ""
        print(f"{indent}{member.name}{annotation}{value}")


def generic_name(member):
    parameters = [
        ("**" if parameter.kind is griffe.TypeParameterKind.param_spec else "")
        + parameter.name
        + (f": {parameter.bound}" if parameter.bound else "")
        for parameter in member.type_parameters
    ]
    return f"{member.name}[{', '.join(parameters)}]" if parameters else member.name


def print_decorators(member, indent):
    for decorator in member.decorators:
        print(f"{indent}@{decorator.value}")


print_module(griffe.load("synod", search_paths=["src"], allow_inspection=False))
