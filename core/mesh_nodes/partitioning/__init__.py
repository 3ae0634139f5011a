"""Divides a traced step among the nodes, and holds back the sum of its gradients.

The step is traced once, on the whole batch, so its constants, counts and random numbers are those
of the unchanged program. Each node then evaluates that jaxpr for its own examples. A sum over the
examples stays a partial sum until an operation needs the total. Gradients never meet one, so they
reach the optimizer as each node has computed them.

An operation that no rule covers gets whole arrays. That may cost messages, but changes no result.

    distributions   how an array is held by the nodes, and what that means
    operations      the table of what each kind of operation gives for each pair of distributions
    dimensions      along which dimensions each primitive can be divided
    positions       recognizes `arange(len(batch))` among indices
    plans           what planning hands to evaluation
    planning        gives every array of a jaxpr its distribution
    control_flow    the same for calls, branches and loops
    guesses         finds the examples again in an array that was computed whole
    timing          when the total of a sum is taken, where the nodes' weights differ
    local_sums      chooses the sums that stay with their node: gradients and batch statistics
    conversions     changes an array's distribution; all messages but the optimizer's arise here
    shardings       carries the program's own shardings into a node
    evaluation      runs a plan on one node
    messages        lists what a plan sends
    update_call     the primitive that stands for the optimizer's update
"""
