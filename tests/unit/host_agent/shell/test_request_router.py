"""Routing of the masters' requests to a host, other than commands."""

from host_agent.shell.request_router import RequestRouter
from shared.protocol.codec import decode, encode
from shared.protocol.requests.metrics import MetricRows, ReadMetrics
from shared.protocol.vtpm import ReadVtpm, VtpmRequest, VtpmResponse, WriteVtpm
from shared.xenapi.errors import OperationNotAllowed


async def about_vtpm(question: VtpmRequest) -> VtpmResponse:
    if isinstance(question, WriteVtpm):
        raise OperationNotAllowed("no")
    return VtpmResponse(contents=question.vm_uuid.encode())


async def about_load(_question: ReadMetrics) -> MetricRows:
    return MetricRows(has_more=True)


ASKED = RequestRouter(about_vtpm, about_load)


async def test_each_request_goes_to_the_handler_of_its_type() -> None:
    vtpm = await ASKED.dispatch("", encode(ReadVtpm(vm_uuid="vm")))
    load = await ASKED.dispatch("", encode(ReadMetrics()))
    assert (vtpm, load) == (encode(VtpmResponse(contents=b"vm")), encode(MetricRows(has_more=True)))
    assert decode(load or b"", MetricRows).has_more


async def test_an_unknown_or_failing_request_gets_no_response() -> None:
    assert await ASKED.dispatch("", b"") is None
    assert await ASKED.dispatch("", encode(MetricRows())) is None
    assert await ASKED.dispatch("", encode(WriteVtpm(vm_uuid="vm", contents=b""))) is None


async def test_a_machine_whose_identity_is_refused_handles_no_request() -> None:
    clone = RequestRouter(about_vtpm, may_answer=lambda: False)
    assert await clone.dispatch("", encode(ReadVtpm(vm_uuid="vm"))) is None
