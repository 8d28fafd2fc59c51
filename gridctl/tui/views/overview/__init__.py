"""The first screen: is my training safe?"""
