"""Have the launchers of a run find each other, and check their machines and links.

Each machine runs a launcher. The first one hosts a TCPStore, in which all of them append JSON messages to one
log, so all see the same events in the same order:

    first machine    Offer          Check   Links                Done   Left
    other machines          Join            Links   (training)   Done   Left

During training, Stop, Failure and Lost make every launcher end its workers.
"""
